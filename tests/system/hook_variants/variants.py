"""Run the state machine on one variant of the broker.

python -m tests.system.hook_variants.variants VARIANT FIRST_SEED END_SEED FOLDER
"""

import asyncio
import logging
import sys
from dataclasses import replace
from logging.handlers import BufferingHandler
from pathlib import Path
from random import Random

from broker import Broker, Config, Limits
from tests.support.peer import run_async
from tests.support.states import States
from tests.system.hook_variants.hooks import Blocking, Delays, RetainedStore, Tenants, Waiting
from tests.system.hook_variants.machine import ACTIONS, MESSAGE_RATE, STATES, Machine

MAX_EXTRA_SEEDS = 50


@run_async
async def run_seed(variant, seed, states, config, node_count=1, **options):
    random = Random(seed)
    delays = Delays(Random(seed))
    features = variant.split("-")
    known = {"waiting": Waiting(delays), "tenants": Tenants(), "retained": RetainedStore(delays)}
    known["blocking"] = Blocking()
    hooks = [known[name] for name in features if name in known]
    if "eager" in features:
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    if "limited" in features:  # a takeover that waits for the rate limit fails the test
        capacity = replace(config.capacity, hook_timeout=100)
        config = replace(config, capacity=capacity, limits=Limits(maximum_message_rate=MESSAGE_RATE))
    listen = "ws://127.0.0.1:0" if "websocket" in features else "tcp://127.0.0.1:0"

    def make_brokers():
        return [Broker(config, hooks=hooks, listen=listen, **options) for _ in range(node_count)]

    actions = dict(ACTIONS)
    if any("on_connect" in hook.provides for hook in hooks):
        actions["meet_other_user"] = 1
    if "limited" in features:
        actions["exceed_rate"] = 1
    elif "blocking" in features:
        actions["publish_burst"] = 1
    await Machine(make_brokers, random, delays, states, actions).run()


def check_variant(variant, seeds, run):
    """Run the seeds. The states depend on timing too, so further seeds follow until each has been met."""
    states = States()
    required = STATES if "waiting" in variant or "retained" in variant else ()
    errors = BufferingHandler(sys.maxsize)
    errors.setLevel(logging.ERROR)
    logging.root.addHandler(errors)
    try:
        for seed in range(seeds.start, seeds.stop + MAX_EXTRA_SEEDS):
            if seed in seeds or not all(states[each] for each in required):
                print("seed", seed)
                run(seed, states)
    finally:
        logging.root.removeHandler(errors)
    states.require(*required)
    assert not errors.buffer, [each.getMessage() for each in errors.buffer]


def check_one_broker(variant, seeds, folder):
    def run(seed, states):
        run_seed(variant, seed, states, Config(), store=folder / f"{seed}.db")

    check_variant(variant, seeds, run)


if __name__ == "__main__":
    name, first, end, path = sys.argv[1:]
    check_one_broker(name, range(int(first), int(end)), Path(path))

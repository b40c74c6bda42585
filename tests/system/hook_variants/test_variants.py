"""One state machine passes unchanged on a plain broker, and on brokers with hooks or eager tasks."""

import asyncio
import logging
from random import Random

import pytest

from broker import Broker, Config
from tests.cluster.harness import Cluster
from tests.support.effort import case
from tests.support.peer import run_async
from tests.support.states import States
from tests.system.hook_variants.hooks import Delays, RetainedStore, Tenants, Waiting
from tests.system.hook_variants.machine import STATES, Machine

VARIANTS = ["plain", "waiting", "tenants", "retained", "waiting-tenants-retained"]
VARIANTS += ["waiting-websocket", "tenants-websocket"]
if hasattr(asyncio, "eager_task_factory"):
    VARIANTS += ["eager", "eager-waiting-tenants-retained"]
SEEDS = [case(range(2), quick=True, id="sample")]
SEEDS += [case(range(first, first + 25), quick=False, id=f"from-{first}") for first in range(0, 200, 25)]
MAX_EXTRA_SEEDS = 50


@run_async
async def run_seed(variant, seed, states, config, node_count=1, **options):
    random = Random(seed)
    delays = Delays(Random(seed))
    features = variant.split("-")
    known = {"waiting": Waiting(delays), "tenants": Tenants(), "retained": RetainedStore(delays)}
    hooks = [known[name] for name in features if name in known]
    if "eager" in features:
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    listen = "ws://127.0.0.1:0" if "websocket" in features else "tcp://127.0.0.1:0"

    def make_brokers():
        return [Broker(config, hooks=hooks, listen=listen, **options) for _ in range(node_count)]

    await Machine(make_brokers, random, delays, states).run()


def check_variant(variant, seeds, run, caplog):
    """Run the seeds. The states depend on timing too, so further seeds follow until each has been met."""
    states = States()
    required = STATES if "waiting" in variant or "retained" in variant else ()
    for seed in range(seeds.start, seeds.stop + MAX_EXTRA_SEEDS):
        if seed in seeds or not all(states[each] for each in required):
            print("seed", seed)
            run(seed, states)
    states.require(*required)
    assert [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR] == []


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("variant", VARIANTS)
def test_one_broker(variant, seeds, tmp_path, caplog):
    def run(seed, states):
        run_seed(variant, seed, states, Config(), store=tmp_path / f"{seed}.db")

    check_variant(variant, seeds, run, caplog)


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("variant", ["plain", "waiting", "tenants"])
def test_cluster(variant, seeds, tmp_path_factory, caplog):
    def run(seed, states):
        with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
            run_seed(variant, seed, states, cluster.config(), node_count=2)

    check_variant(variant, seeds, run, caplog)

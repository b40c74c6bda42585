"""Measure a quiet broker: a home's CPU time and writes for each message, and the CPU time while it is idle.

    python -m benchmarks.home [--release FOLDER] [--compiled PYTHON] [--seconds 40]

Every broker has a home of its own, and all homes run at once, a quarter second apart. Taking turns would
divide the rate, and so multiply each message's share of the timers and of the delayed writes.

25 devices send 20 retained QoS 1 messages a second, of 120 bytes on 200 topics, to one persistent consumer.
Idle CPU time is measured afterwards, while the devices stay connected.
"""

from __future__ import annotations

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import NamedTuple

from benchmarks.deployed import SOURCE_BUILD, TURN_SECONDS, TWIN, Contender, Setup, make_parser, prepare
from benchmarks.mqttload.compare import cpu_seconds
from benchmarks.tables import RELEASE, SOURCE, markdown, short

HOME = Setup("home", "retain session 120-bytes")
DEVICES = 25  # each has eight topics
DELAYED = "with `store.delay_retained`"
FILL_MESSAGES = 1500  # to random topics, so that each has a value
PERIODS = 4


class Cost(NamedTuple):
    cpu_us: float
    written_bytes: float
    idle_us: float


def measure(broker: Contender, start_delay: float, rate: int, period: float) -> Cost:
    time.sleep(start_delay)
    broker.take_turn(FILL_MESSAGES / period)
    count, written, began = broker.count, broker.written_bytes, cpu_seconds([broker.pid])
    for _ in range(PERIODS):
        broker.take_turn(rate)
    count, written, ended = broker.count - count, broker.written_bytes - written, cpu_seconds([broker.pid])
    time.sleep(period)  # the last delayed values are written
    settled = cpu_seconds([broker.pid])
    time.sleep(period)
    idle_share = (cpu_seconds([broker.pid]) - settled) / period
    return Cost((ended - began) * 1e6 / count, written / count, idle_share * 1e6)


def main() -> None:
    parser = make_parser(__doc__, [HOME.title], DEVICES)
    parser.set_defaults(rate=20)
    parser.add_argument("--seconds", type=float, default=40, help="how long to measure the messages")
    options = parser.parse_args()
    period = options.seconds / PERIODS
    builds = prepare(options)
    builds[TWIN] = SOURCE_BUILD
    builds[DELAYED] = replace(SOURCE_BUILD, environment=(("PYBROKER_STORE_DELAY_RETAINED", "#"),))
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(builds)) as pool:
        brokers = {name: Contender(stack, HOME, each, options, period) for name, each in builds.items()}
        runs = {
            name: pool.submit(measure, broker, index * TURN_SECONDS, options.rate, period)
            for index, (name, broker) in enumerate(brokers.items())
        }
        costs = {name: run.result() for name, run in runs.items()}
    base = RELEASE if RELEASE in costs else SOURCE
    rows = []
    for name, cost in costs.items():
        shares = [f"{own / other:.2f}" if other else "" for own, other in zip(cost, costs[base], strict=True)]
        rows.append([name, *map(short, cost), " / ".join(shares)])
    head = ["Broker", "CPU µs a message", "Bytes a message", "Idle CPU µs a second", f"Shares of {base}"]
    print(markdown(head, rows))


if __name__ == "__main__":
    main()

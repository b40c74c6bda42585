"""Measure the rate of clients that wait for each PUBACK, alone and beside a fleet that shares its syncs.

    python -m benchmarks.eager_clients [--release FOLDER] [--rounds 3]

The messages are retained, or else go to the message log, so each PUBACK follows a sync. The brokers take
turns. The table has the median of the messages a second.
"""

from __future__ import annotations

import contextlib
import itertools
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from benchmarks.alternatives import SETUPS
from benchmarks.deployed import Contender, make_parser, prepare
from benchmarks.shapes import Client
from benchmarks.tables import markdown, short

TURN_SECONDS = 3.4
LEAD_SECONDS = 0.3  # in which the broker notices the fleet
MEASURE_SECONDS = 3.0


def repeat(send: Callable[[], object], most: int | None = None) -> float:
    began = time.monotonic()
    for count in itertools.count(1):
        send()
        seconds = time.monotonic() - began
        if seconds >= MEASURE_SECONDS or count == most:
            break
    return count / seconds


def stay_connected(port: int, retain: bool, most: int | None = None, work_seconds: float = 0) -> float:
    def send() -> None:
        client.publish("eager", 1, retain=retain)
        time.sleep(work_seconds)

    with contextlib.closing(Client(port, "eager")) as client:
        time.sleep(LEAD_SECONDS)
        return repeat(send, most)


def connect_each_time(port: int, retain: bool) -> float:
    def send() -> None:
        client = Client(port, "eager")
        client.publish("eager", 1, retain=retain)
        client.leave()

    time.sleep(LEAD_SECONDS)
    return repeat(send)


def take_turns(port: int, retain: bool, count: int, work_seconds: float) -> float:
    def send() -> None:
        next(turns).publish("eager", 1, retain=retain)
        time.sleep(work_seconds)

    with contextlib.ExitStack() as stack:
        pool = [stack.enter_context(contextlib.closing(Client(port, f"eager-{n}"))) for n in range(count)]
        turns = itertools.cycle(pool)
        time.sleep(LEAD_SECONDS)
        return repeat(send)


CLIENTS: dict[str, Callable[[int, bool], float]] = {
    "waits for each PUBACK": stay_connected,
    "connects for each message": connect_each_time,
    "takes 4 connections in turn, and works for 2 ms": partial(take_turns, count=4, work_seconds=0.002),
    "takes 60 connections in turn, and works for 4 ms": partial(take_turns, count=60, work_seconds=0.004),
    "sends only ten messages": partial(stay_connected, most=10),
    "works for 10 ms between messages": partial(stay_connected, work_seconds=0.01),
    "works for 50 ms between messages": partial(stay_connected, work_seconds=0.05),
}


def measure(broker: Contender, client: Callable[[int], float], has_fleet: bool) -> float:
    with ThreadPoolExecutor(1) as pool:
        rate = pool.submit(client, broker.port)
        if has_fleet:
            broker.take_turn()
        return rate.result()


def main() -> None:
    parser = make_parser(__doc__, (), devices=200)
    parser.set_defaults(rate=300, no_mosquitto=True)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    builds = prepare(options)
    rows = []
    for setup in (SETUPS["retained"], SETUPS["log"]):
        with contextlib.ExitStack() as stack:
            brokers = [Contender(stack, setup, each, options, TURN_SECONDS) for each in builds.values()]
            for broker in brokers:
                broker.take_turn()
            for has_fleet, (title, client) in itertools.product((False, True), CLIENTS.items()):
                run = partial(client, retain=setup.has("retain"))
                rounds = [[measure(each, run, has_fleet) for each in brokers] for _ in range(options.rounds)]
                rates = map(statistics.median, zip(*rounds, strict=True))
                rows.append(
                    [setup.title, "beside a fleet" if has_fleet else "alone", title, *map(short, rates)]
                )
    print(markdown(["Sync", "Company", "The client", *builds], rows))


if __name__ == "__main__":
    main()

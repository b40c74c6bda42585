"""Compare the destinations of forwards, on real servers.

    python -m benchmarks.destinations cpu --to mariadb influxdb kafka
    python -m benchmarks.destinations backlog --to influxdb
    python -m benchmarks.destinations refusals

cpu: the broker's CPU time for each message, beside a forward into SQLite. The brokers take turns.
backlog: the broker's peak memory while a backlog grows during an outage, and while it drains.
refusals: the backlog while InfluxDB refuses one point in a hundred.

The rate and the turns are those of forwards.py. The CPU time is that of the broker's process, so it
includes SQLite, but not the other destinations' servers.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

from benchmarks.forwards import FORWARD, PUBACK, TO_SQLITE, SetUp
from benchmarks.handlers import DEVICES, TURN_SECONDS
from benchmarks.logins import VERSION
from benchmarks.peers import free_port
from broker.packet.codec import encode
from broker.packet.packets import Publish
from tests.support.influxdb import InfluxDb
from tests.support.mariadb import run_mariadb
from tests.support.postgresql import run_postgresql

STALL_SECONDS = 120.0
BURST_MESSAGES = 250
TO_INFLUXDB = """
format = "influx"
tags = { machine = "{machine}" }
fields.number = "$.number"
fields.celsius = "$.sensor.temperature"
"""


def make_folder(stack: contextlib.ExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(dir=Path(__file__).parent)))


def start_influxdb(stack: contextlib.ExitStack) -> tuple[Any, str]:
    server = stack.enter_context(InfluxDb(make_folder(stack)))
    return server, f'to = "{server.url}"{TO_INFLUXDB}'


def start_kafka(stack: contextlib.ExitStack) -> tuple[Any, str]:
    from tests.support.kafka import RealKafka

    server = stack.enter_context(contextlib.closing(RealKafka(make_folder(stack))))
    server.create_topic()
    return server, f'to = "{server.url()}"'


def start_mariadb(stack: contextlib.ExitStack) -> tuple[Any, str]:
    server = stack.enter_context(run_mariadb())
    return server, TO_SQLITE.replace("sqlite:///history.db", server.url)


def start_postgresql(stack: contextlib.ExitStack) -> tuple[Any, str]:
    server = stack.enter_context(run_postgresql())
    return server, TO_SQLITE.replace("sqlite:///history.db", server.url)


# Each returns a server with `kill` and `start`, and the settings that lead to it.
SERVERS = {
    "postgresql": start_postgresql,
    "mariadb": start_mariadb,
    "influxdb": start_influxdb,
    "kafka": start_kafka,
}


class Forwarder(SetUp):
    def __init__(self, stack: contextlib.ExitStack, destination: str, checkout: str = "") -> None:
        self._address = f"127.0.0.1:{free_port()}"
        self._opener = build_opener(ProxyHandler({}))
        settings = f'http.listen = "{self._address}"\n{FORWARD}{destination}'
        super().__init__(stack, is_forward=True, checkout=checkout, settings=settings)

    def fill(self, count: int) -> None:
        """Publish on all topics over one connection, as fast as the broker acknowledges."""
        end = self.sent + count
        with self._devices[0].makefile("rb") as answers:
            while numbers := range(self.sent, min(end, self.sent + BURST_MESSAGES)):
                packets = (
                    Publish(f"plant/{number % DEVICES}/state", self.make_payload(number), 1, packet_id=index)
                    for index, number in enumerate(numbers, 1)
                )
                self._devices[0].sendall(b"".join(encode(each, VERSION) for each in packets))
                size = len(PUBACK) * len(numbers)
                if len(answers.read(size)) < size:
                    raise SystemExit("the broker has refused a message")
                self.sent += len(numbers)

    def read_status(self) -> Any:
        with self._opener.open(f"http://{self._address}/api/v1/forwards") as answer:
            return json.load(answer)["items"][0]

    def wait_for_saved(self, wanted: int) -> None:
        count, changed_at = -1, 0.0
        while (status := self.read_status())["saved"] < wanted:
            if status["saved"] != count:
                count, changed_at = status["saved"], time.monotonic()
            elif time.monotonic() - changed_at > STALL_SECONDS:
                raise SystemExit(f"the forward has stopped: {status}")
            time.sleep(0.05)

    def read_cpu_seconds(self) -> float:
        """Read Linux's CPU clock of the process, which includes the threads that have ended."""
        return time.clock_gettime(~self.processes[0].pid << 3 | 2)

    def read_peak_mib(self) -> float:
        status = Path(f"/proc/{self.processes[0].pid}/status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) / 1024


class FaultyForwarder(Forwarder):
    def make_payload(self, number: int) -> bytes:
        """Give one message in each hundred the field `mode`, from changing devices."""
        payload = super().make_payload(number)
        return payload[:-1] + b', "mode": 1}' if is_refused(number) else payload


def is_refused(number: int) -> bool:
    return number % 100 == number // 100 % 100


def measure_cpu(stack: contextlib.ExitStack, options: argparse.Namespace) -> None:
    settings = {"sqlite": TO_SQLITE} | {name: SERVERS[name](stack)[1] for name in options.to}
    brokers = {name: Forwarder(stack, text) for name, text in settings.items()}
    if options.against:
        for name, text in settings.items():
            own_table = text.replace('"states"', '"others"')
            brokers[f"{name} of {options.against}"] = Forwarder(stack, own_table, options.against)
    for broker in brokers.values():  # to warm up
        broker.wait_for_saved(broker.send(options.rate, 4 * TURN_SECONDS))
    before = {name: (each.read_cpu_seconds(), each.sent) for name, each in brokers.items()}
    for _ in range(options.turns):
        for broker in brokers.values():
            broker.send(options.rate, TURN_SECONDS)
    costs = {}
    for name, broker in brokers.items():
        broker.wait_for_saved(broker.sent)
        seconds, sent = before[name]
        costs[name] = 1e6 * (broker.read_cpu_seconds() - seconds) / (broker.sent - sent)
    print("| Destination | The broker's CPU time, µs per message | Ratio |\n| --- | ---: | ---: |")
    for name, cost in costs.items():
        print(f"| {name} | {cost:,.0f} | {costs['sqlite'] / cost:.2f} |")


def measure_backlog(stack: contextlib.ExitStack, options: argparse.Namespace) -> None:
    print(
        "| Destination | Peak MiB: half queued | All queued | Half drained | All drained | Drained a second |"
    )
    print("| --- | ---: | ---: | ---: | ---: | ---: |")
    for name in options.to:
        server, settings = SERVERS[name](stack)
        server.kill()
        broker = Forwarder(stack, settings)
        peaks = []
        for _ in range(2):
            broker.fill(options.backlog // 2)
            peaks.append(broker.read_peak_mib())
        server.start()
        broker.wait_for_saved(1)
        began = time.monotonic()
        for wanted in (broker.sent // 2, broker.sent):
            broker.wait_for_saved(wanted)
            peaks.append(broker.read_peak_mib())
        rate = broker.sent / (time.monotonic() - began)
        print(f"| {name} | {' | '.join(f'{each:,.0f}' for each in (*peaks, rate))} |")


def measure_refusals(stack: contextlib.ExitStack, options: argparse.Namespace) -> None:
    server, settings = start_influxdb(stack)
    server.request("/write?db=home", 'history mode="text"')
    broker = FaultyForwarder(stack, settings + 'fields.mode = "$.mode"')
    backlogs = []
    began = time.monotonic()
    for _ in range(options.turns):
        broker.send(options.refusal_rate, TURN_SECONDS)
        backlogs.append(broker.read_status()["backlog"])
    rate = broker.sent / (time.monotonic() - began)
    broker.wait_for_saved(broker.sent - sum(map(is_refused, range(broker.sent))))
    counts = (broker.sent, server.count("number", "history"), broker.read_status()["dead_letters"])
    figures = (rate, *counts, statistics.median(backlogs), max(backlogs))
    print("| Sent a second | Sent | Points | Dead letters | Median backlog | Largest backlog |")
    print("| ---: | ---: | ---: | ---: | ---: | ---: |")
    print(f"| {' | '.join(f'{each:,.0f}' for each in figures)} |")


PARTS = {"cpu": measure_cpu, "backlog": measure_backlog, "refusals": measure_refusals}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=PARTS)
    parser.add_argument("--to", nargs="+", choices=SERVERS, default=["influxdb"])
    parser.add_argument("--rate", type=int, default=2000, help="messages a second, for cpu")
    parser.add_argument("--refusal-rate", type=int, default=500, help="messages a second, for refusals")
    parser.add_argument("--turns", type=int, default=80, help="quarters of a second for each broker")
    parser.add_argument("--backlog", type=int, default=500_000, help="messages")
    parser.add_argument("--against", default="", help="another checkout that takes turns too, for cpu")
    options = parser.parse_args()
    for part in options.parts:
        with contextlib.ExitStack() as stack:
            PARTS[part](stack, options)
        print(flush=True)


if __name__ == "__main__":
    main()

"""Measure what one subscriber gets if the disk is slow, or the subscriber is far away.

    python -m benchmarks.slow_paths [LOAD...] [--sync 10] [--round-trip 50] [--release FOLDER] [--write]

Every broker serves the same `mosquitto.conf`, with `persistence true`, so pybroker's window starts at 20.
A preloaded library lengthens each sync; mosquitto does not sync. The subscriber has a persistent session in
MQTT 3.1.1, and acknowledges each message at once, or after the round trip in the distant loads.

Each cell has the messages a second, the longest delay and the number lost. A stored message's delay starts
when the subscriber asks for it. The brokers take turns. The rate is the median of the rounds, and the other
two figures are their worst. Needs Linux, mosquitto, a C compiler and two idle cores.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import shlex
import statistics
import struct
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import cast

from benchmarks import deployed, peers
from benchmarks.mqttload import compare
from benchmarks.tables import RELEASE, SOURCE, between, markdown

CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBSCRIBE, SUBACK = range(1, 10)
PAYLOAD = struct.Struct("!Id38x")  # the message's number and the time at which it was published
SILENCE_SECONDS = 2.0  # after which the missing messages count as lost
TIMEOUT_SECONDS = 600
QOS2_WINDOW = 20  # mosquitto refuses more from one publisher


def frame(first_byte: int, body: bytes) -> bytes:
    """Return a packet. All packets of this benchmark have a Remaining Length of one byte."""
    return bytes((first_byte, len(body))) + body


def text(value: str) -> bytes:
    return len(value).to_bytes(2) + value.encode()


class Client(asyncio.Protocol):
    """An MQTT 3.1.1 client that takes less CPU time than the brokers."""

    def __init__(self, round_trip: float) -> None:
        self.delays: dict[int, float] = {}  # by the number of the message
        self.began = self.last_arrival = time.monotonic()
        self._round_trip = round_trip
        self._buffer = b""
        self._unanswered = 0
        self._is_answered = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        data = self._buffer + data
        replies = []
        start = 0
        while start + 2 <= len(data) and (end := start + 2 + data[start + 1]) <= len(data):
            replies.append(self._handle(data[start], data[start + 2 : end]))
            start = end
        self._buffer = data[start:]
        if self._round_trip:
            asyncio.get_running_loop().call_later(self._round_trip, self._write, b"".join(replies))
        else:
            self._write(b"".join(replies))

    def _write(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)

    def _handle(self, first_byte: int, body: bytes) -> bytes:
        """Return the reply to a packet, which may be empty."""
        kind = first_byte >> 4
        if kind == PUBLISH:
            number, published_at = PAYLOAD.unpack(body[-PAYLOAD.size :])
            self.last_arrival = time.monotonic()
            self.delays.setdefault(number, self.last_arrival - max(published_at, self.began))
            packet_id = body[-PAYLOAD.size - 2 : -PAYLOAD.size]
            return frame((PUBREC if first_byte & 4 else PUBACK) << 4, packet_id)
        if kind == PUBREC:
            return frame(PUBREL << 4 | 2, body)
        if kind == PUBREL:
            return frame(PUBCOMP << 4, body)
        self._unanswered -= 1
        if not self._unanswered:
            self._is_answered.set()
        return b""

    def request(self, *packets: bytes) -> None:
        self._unanswered += len(packets)
        self._is_answered.clear()
        self.transport.write(b"".join(packets))

    def publish(self, numbers: range, qos: int = 1, retain: bool = False) -> None:
        now = time.monotonic()
        packets = []
        for number in numbers:
            topic = text(f"d/{number if retain else number % 50}")
            body = topic + (number % 0xFFFF + 1).to_bytes(2) + PAYLOAD.pack(number, now)
            packets.append(frame(PUBLISH << 4 | qos << 1 | retain, body))
        self.request(*packets)

    async def wait_for_answers(self) -> None:
        await self._is_answered.wait()


@dataclass(frozen=True)
class Result:
    rate: float
    delay_seconds: float
    lost: int


class Trial:
    """The clients of one load on one broker."""

    def __init__(self, port: int, options: argparse.Namespace) -> None:
        self._port = port
        self._options = options
        self._clients: list[Client] = []

    async def run(self, load: Load) -> Result:
        try:
            return await asyncio.wait_for(load.run(self), TIMEOUT_SECONDS)
        finally:
            for client in self._clients:
                client.transport.abort()

    async def _connect(self, name: str, *, clean: bool = True, round_trip: float = 0.0) -> Client:
        loop = asyncio.get_running_loop()
        _, client = await loop.create_connection(lambda: Client(round_trip), "127.0.0.1", self._port)
        self._clients.append(client)
        client.request(frame(CONNECT << 4, text("MQTT") + bytes((4, clean << 1, 0, 0)) + text(name)))
        await client.wait_for_answers()
        return client

    async def _subscribe(self, topic_filter: str = "d/#", qos: int = 1, round_trip: float = 0.0) -> Client:
        subscriber = await self._connect("subscriber", clean=False, round_trip=round_trip)
        subscriber.began = time.monotonic()
        subscriber.request(frame(SUBSCRIBE << 4 | 2, b"\0\1" + text(topic_filter) + bytes((qos,))))
        await subscriber.wait_for_answers()
        return subscriber

    async def _publish(self, count: int, qos: int = 1, retain: bool = False) -> None:
        publisher = await self._connect("publisher")
        step = QOS2_WINDOW if qos == 2 else count
        for start in range(0, count, step):
            publisher.publish(range(start, min(start + step, count)), qos, retain)
            await publisher.wait_for_answers()

    async def _collect(self, subscriber: Client, count: int) -> Result:
        while len(subscriber.delays) < count and time.monotonic() < subscriber.last_arrival + SILENCE_SECONDS:
            await asyncio.sleep(0.02)
        delays = subscriber.delays.values()
        rate = len(delays) / (subscriber.last_arrival - subscriber.began) if delays else 0.0
        return Result(rate, max(delays, default=0.0), count - len(delays))

    def _scale(self, count: int) -> int:
        return max(1, int(count * self._options.scale))

    async def backlog(self, count: int, topic_filter: str = "d/#", qos: int = 1) -> Result:
        count = self._scale(count)
        (await self._subscribe(topic_filter, qos)).transport.close()
        await asyncio.sleep(0.1)
        await self._publish(count, qos)
        return await self._collect(await self._connect("subscriber", clean=False), count)

    async def retained(self) -> Result:
        count = self._scale(3000)
        await self._publish(count, retain=True)
        return await self._collect(await self._subscribe(), count)

    async def burst(self) -> Result:
        count = self._scale(3000)
        subscriber = await self._subscribe()
        await self._publish(count)
        return await self._collect(subscriber, count)

    async def waiting(self) -> Result:
        count = self._scale(5000)
        publishers = [await self._connect(f"publisher-{index}") for index in range(100)]
        subscriber = await self._subscribe()
        numbers = iter(range(count))

        async def publish_singly(publisher: Client) -> None:
            for number in numbers:
                publisher.publish(range(number, number + 1))
                await publisher.wait_for_answers()

        await asyncio.gather(*map(publish_singly, publishers))
        return await self._collect(subscriber, count)

    async def steady(self, *, is_distant: bool) -> Result:
        rate = self._options.rate
        count = self._scale(rate * self._options.seconds)
        publishers = [await self._connect(f"publisher-{index}") for index in range(50)]
        subscriber = await self._subscribe(round_trip=self._options.round_trip / 1000 if is_distant else 0.0)
        began = time.monotonic()
        for number in range(count):
            await asyncio.sleep(began + number / rate - time.monotonic())
            publishers[number % len(publishers)].publish(range(number, number + 1))
        return await self._collect(subscriber, count)


@dataclass(frozen=True)
class Load:
    title: str
    run: Callable[[Trial], Awaitable[Result]]
    max_queued_messages: int = 0  # 0 is no limit
    is_repeated: bool = True  # a steady load is long enough to run once


NEAR = partial(Trial.steady, is_distant=False)
DISTANT = partial(Trial.steady, is_distant=True)
LOADS = {
    "backlog": Load("A backlog of 5,000", partial(Trial.backlog, count=5000)),
    "shared": Load(
        "A shared backlog of 3,000", partial(Trial.backlog, count=3000, topic_filter="$share/g/d/#")
    ),
    "retained": Load("3,000 retained values", Trial.retained),
    "waiting": Load("100 publishers that wait", Trial.waiting),
    "qos-2": Load("A backlog of 2,000 at QoS 2", partial(Trial.backlog, count=2000, qos=2)),
    "burst": Load("A burst of 3,000, queue of 1,000", Trial.burst, 1000),
    "steady": Load("Steady, queue of 1,000", NEAR, 1000, is_repeated=False),
    "distant": Load("Steady and distant", DISTANT, is_repeated=False),
    "distant-limit": Load("Steady and distant, queue of 1,000", DISTANT, 1000, is_repeated=False),
}


def choose_daemons(options: argparse.Namespace) -> list[peers.Daemon]:
    disk = peers.slow_disk(options.sync)
    daemons = [] if options.no_mosquitto else peers.mosquitto(options.mosquitto)[:1]
    command = shlex.quote(sys.executable) + " -m broker -c {conf}"
    trees = {"older release": options.older, RELEASE: options.release, SOURCE: peers.HERE.parent}
    for title, tree in trees.items():
        if tree:
            peers.check_source_tree(tree)
            env = {**peers.BYTECODE, **disk, "PYTHONPATH": str(tree.resolve())}
            daemons.append(peers.Daemon(title, command, env=env))
    return daemons


def measure(daemon: peers.Daemon, load: Load, options: argparse.Namespace) -> Result:
    lines = ["listener {port} 127.0.0.1", "allow_anonymous true", "set_tcp_nodelay true", "persistence true"]
    lines += ["persistence_location {dir}/", f"max_queued_messages {load.max_queued_messages}"]
    if os.geteuid() == 0:
        lines.append("user root")
    settings = "\n".join(lines)
    broker = compare.Broker(daemon.title, daemon.command, settings, -1, str(peers.CACHE), True, daemon.env)
    port = peers.free_port()
    broker.start(port, port)
    try:
        return asyncio.run(Trial(port, options).run(load))
    finally:
        broker.stop()


def describe(results: tuple[Result, ...]) -> str:
    rate = statistics.median(result.rate for result in results)
    delay = max(result.delay_seconds for result in results)
    return f"{rate:,.0f}/s, {delay:.2f} s, {max(result.lost for result in results):,} lost"


def write_document(table: str, machine: str) -> None:
    """Replace the table of the manual. It names only the losses that there were."""
    note = "" if re.search(r"[1-9][\d,]* lost", table) else " **Neither broker lost a message.**"
    text = f"{table.replace(', 0 lost', '')}\n\n{machine}{note}"
    document = deployed.DOCUMENT
    document.write_text(between(document.read_text(encoding="utf-8"), "slow", text), encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("loads", nargs="*", metavar="LOAD", help=f"any of {', '.join(LOADS)} (default: all)")
    add("--sync", type=float, default=10, metavar="MS", help="the time added to each sync")
    add("--round-trip", type=float, default=50, metavar="MS", help="of the distant subscriber")
    add("--rate", type=int, default=1000, help="messages a second in a steady load")
    add("--seconds", type=int, default=30, help="the length of a steady load")
    add("--rounds", type=int, default=3, help="of the loads that are not steady")
    add("--scale", type=float, default=1.0, help="multiplies the number of messages")
    add("--release", type=Path, metavar="FOLDER", help="add the source tree of an earlier release")
    add("--older", type=Path, metavar="FOLDER", help="add the source tree of a release before that one")
    add("--mosquitto", default="mosquitto", metavar="BINARY")
    add("--no-mosquitto", action="store_true", help="compare only versions of pybroker")
    add("--write", action="store_true", help="update docs/reference/performance.md; takes no other option")
    options = parser.parse_args()
    if options.write and options != parser.parse_args(["--write"]):
        parser.error("--write takes no other option, because the manual describes the default loads")
    if unknown := set(options.loads) - set(LOADS):
        parser.error(f"unknown load: {', '.join(sorted(unknown))}")
    if min(options.rate, options.seconds, options.rounds) < 1 or min(options.sync, options.round_trip) < 0:
        parser.error("--rate, --seconds and --rounds must be at least 1, and no time may be negative")
    daemons = choose_daemons(options)
    rows = []
    for load in (LOADS[name] for name in options.loads or LOADS):
        count = options.rounds if load.is_repeated else 1
        rounds = [[measure(daemon, load, options) for daemon in daemons] for _ in range(count)]
        rows.append([load.title, *map(describe, zip(*rounds, strict=True))])
        print("#", *rows[-1], sep="  ", file=sys.stderr, flush=True)
    table = markdown(["Load", *(daemon.title for daemon in daemons)], rows)
    print(table)
    if options.write:
        write_document(table, deployed.describe_machine(options))


if __name__ == "__main__":
    main()

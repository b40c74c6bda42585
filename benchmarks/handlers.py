"""Measure the CPU time of a durable handler, a bystander beside one that blocks, and its scheduling.

    python -m benchmarks.handlers [cpu | bystander | scheduling]

In `cpu`, 100 devices publish JSON readings at QoS 1. That part compares the CPU time of a broker that has a
store and an async handler with that of mosquitto 2.0.11 and an aiomqtt consumer together. The load
alternates between them every quarter second.

`bystander` measures another client's p99 latency while 100 devices log in with a password hash, and beside
a handler that blocks for 50 ms.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import hashlib
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from benchmarks.handler_scheduling import measure_scheduling
from benchmarks.logins import IDLE_SECONDS, VERSION, expect, log_in, probe_p99, send_connect
from benchmarks.peers import find_program, free_port
from broker import Broker
from broker.packet.codec import encode
from broker.packet.packets import Publish, Subscribe, SubscribeRequest

DEVICES = 100
TURN_SECONDS = 0.25
PAYLOAD = b'{"number": 1, "value": 21.5}'


@dataclass
class Reading:
    number: int
    value: float


# ---- the programs under test; each prints a line when it is ready, and after the last reading of a turn


def run_embedded(port: int, folder: str) -> None:
    broker = Broker(listen=f"tcp://127.0.0.1:{port}", store=Path(folder, "broker.db"))

    @broker.on("{tenant}/{device}/reading")
    async def save(tenant: str, device: str, reading: Reading) -> None:
        if reading.number < 0:
            print("done", flush=True)

    @broker.on("slow/{device}")
    def block(device: str) -> None:
        time.sleep(0.05)

    @broker.login
    def login() -> bool:
        if os.environ.get("SLOW_LOGINS"):
            hashlib.pbkdf2_hmac("sha256", b"secret", b"salt", 100_000)
        return True

    async def serve() -> None:
        await broker.start()
        print("ready", flush=True)
        await broker.serve()

    asyncio.run(serve())


def run_consumer(port: int, folder: str) -> None:
    import aiomqtt

    async def consume() -> None:
        async with aiomqtt.Client("127.0.0.1", port, identifier="consumer", clean_session=False) as client:
            await client.subscribe("+/+/reading", 1)
            print("ready", flush=True)
            async for message in client.messages:
                _tenant, _device, _ = message.topic.value.split("/")
                if Reading(**json.loads(message.payload)).number < 0:
                    print("done", flush=True)

    asyncio.run(consume())


# ---- measuring


@contextlib.contextmanager
def started(*command: str, **environ: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | environ) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def program(name: str, port: int, **environ: str) -> Iterator[subprocess.Popen[str]]:
    with (
        tempfile.TemporaryDirectory(dir=Path(__file__).parent) as folder,
        started(sys.executable, "-m", __spec__.name, name, "--at", str(port), folder, **environ) as process,
    ):
        read_line(process)
        yield process


def read_line(process: subprocess.Popen[str]) -> None:
    assert process.stdout is not None
    if not process.stdout.readline():
        sys.exit("a program under test has ended")


def cpu_seconds(process: subprocess.Popen[str]) -> float:
    threads = Path(f"/proc/{process.pid}/task").glob("*/schedstat")
    return sum(int(each.read_text().split()[0]) for each in threads) / 1e9


def connect(port: int, user: int) -> socket.socket:
    sock = send_connect(port, user)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    expect(sock, b"\x20\x02\0\0")
    return sock


def send_turn(sockets: list[socket.socket], rate: int) -> int:
    """Let the devices publish in turn at QoS 1, each after its previous PUBACK. Return the count."""
    count = max(1, int(rate * TURN_SECONDS))
    began = time.perf_counter()
    for number in range(count):
        time.sleep(max(0, began + number / rate - time.perf_counter()))
        device = number % len(sockets)
        if number >= len(sockets):
            expect(sockets[device], b"\x40\x02\0\1")
        payload = PAYLOAD.replace(b" 1,", b"-1,") if number == count - 1 else PAYLOAD
        sockets[device].sendall(encode(Publish(f"acme/{device}/reading", payload, 1, packet_id=1), VERSION))
    for sock in sockets[:count]:
        expect(sock, b"\x40\x02\0\1")
    return count


def measure_cpu(rates: list[int], turns: int) -> None:
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        ports = [free_port(), free_port()]
        settings = Path(folder, "mosquitto.conf")
        settings.write_text(
            f"listener {ports[1]} 127.0.0.1\nallow_anonymous true\nlog_dest none\nset_tcp_nodelay true\n"
            "max_queued_messages 0\n"
        )
        mosquitto = stack.enter_context(started(find_program("mosquitto"), "-c", str(settings)))
        embedded = stack.enter_context(program("embedded", ports[0]))
        consumer = stack.enter_context(program("consumer", ports[1]))
        sides = [[embedded], [consumer, mosquitto]]
        fleets = [[stack.enter_context(connect(port, n)) for n in range(DEVICES)] for port in ports]
        print(
            "| Messages/s | Handler, µs | mosquitto and aiomqtt, µs | Ratio |\n| ---: | ---: | ---: | ---: |"
        )
        for rate in rates:
            costs: list[list[float]] = [[], []]
            for _ in range(turns):
                for processes, fleet, cost in zip(sides, fleets, costs, strict=True):
                    before = sum(map(cpu_seconds, processes))
                    count = send_turn(fleet, rate)
                    read_line(processes[0])
                    cost.append(1e6 * (sum(map(cpu_seconds, processes)) - before) / count)
            ours, theirs = map(statistics.median, costs)
            print(f"| {rate:,} | {ours:.0f} | {theirs:.0f} | {theirs / ours:.2f} |")


def flood_slow_handler(port: int, count: int) -> None:
    with connect(port, 1) as sock:
        for number in range(count):
            sock.sendall(encode(Publish(f"slow/{number % 20}", b"", 1, packet_id=1), VERSION))
            expect(sock, b"\x40\x02\0\1")
            time.sleep(0.005)


def measure_bystander(title: str, load: Callable[[int, int], None], count: int, **environ: str) -> None:
    port = free_port()
    with ProcessPoolExecutor(1) as pool:
        pool.submit(os.nice, 19).result()  # real clients would not take the broker's cores
        with program("embedded", port, **environ), connect(port, 0) as sock:
            sock.sendall(encode(Subscribe(1, [SubscribeRequest("probe")]), VERSION))
            expect(sock, b"\x90\x03\0\1\0")
            idle_until = time.monotonic() + 2 * IDLE_SECONDS
            idle = probe_p99(sock, lambda: time.monotonic() >= idle_until)
            running = pool.submit(load, port, count)
            busy = probe_p99(sock, running.done)
            running.result()
    ratio = f"ratio {idle / busy:.2f}"
    print(f"{title}: p99 {idle:.2f} ms idle, {busy:.2f} ms meanwhile, {ratio}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("part", nargs="?", choices=["cpu", "bystander", "scheduling", "embedded", "consumer"])
    parser.add_argument("--at", nargs=2, help=argparse.SUPPRESS)
    parser.add_argument("--rates", type=int, nargs="+", default=[100, 1000, 4000], help="messages a second")
    parser.add_argument("--turns", type=int, default=20, help="for each broker and rate")
    parser.add_argument("--backlog", type=int, default=100_000, help="waiting messages, for scheduling")
    options = parser.parse_args()
    if options.at:
        {"embedded": run_embedded, "consumer": run_consumer}[options.part](int(options.at[0]), options.at[1])
        return
    if options.part == "scheduling":
        measure_scheduling(options.backlog, options.turns)
        return
    if options.part != "bystander":
        measure_cpu(options.rates, options.turns)
    if options.part != "cpu":
        measure_bystander("Logins that hash a password", log_in, 5 * options.turns, SLOW_LOGINS="1")
        measure_bystander("A handler that blocks for 50 ms", flood_slow_handler, 30 * options.turns)


if __name__ == "__main__":
    main()

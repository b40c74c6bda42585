"""Compare a pybroker bridge with a mosquitto bridge, both forwarding QoS 1 messages to a mosquitto.

    python -m benchmarks.bridge [--turns 20] [--store] [--version 3.1.1]

Both bridges keep running while the load alternates between them. Each ratio is the median over the turns.

By default neither bridge has a store. The messages have 100 bytes and ten topics, and go over MQTT 5 with a
window of 20. The figure is the bridging broker's CPU time per message. A store's commits cost most when
messages come singly.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import getpass
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from benchmarks.peers import find_program, free_port
from benchmarks.tables import markdown
from broker.outgoing.mqtt import OutgoingConnection, connect
from broker.packet.packets import Connect, Publish, SubscribeRequest

ROOT = Path(__file__).resolve().parents[1]
TURN_SECONDS = 0.25
TIMEOUT_SECONDS = 60
PAYLOAD = bytes(100)
TOPICS = 10
WINDOW = 20  # mosquitto's default, as a bridge and as the remote broker
DELAY_SECONDS = 0.05  # for a round trip
DELAYED_ROUND_TRIPS = 40
# The publisher's unacknowledged messages, and whether the bridged broker has a subscriber of its own.
LOADS = {
    "20 at a time": (20, False),
    "20 at a time, with a local subscriber": (20, True),
    "one at a time": (1, False),
}


@contextlib.contextmanager
def running(command: list[str], core: int) -> Iterator[int]:
    pinned = ["taskset", "-c", str(core), *command]
    with subprocess.Popen(pinned, cwd=ROOT, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process.pid
        finally:
            process.kill()


def mosquitto(folder: Path, port: int, *lines: str) -> list[str]:
    program = find_program("mosquitto")
    common = [f"user {getpass.getuser()}", "max_queued_messages 0", "set_tcp_nodelay true"]
    path = folder / f"{port}.conf"
    path.write_text("\n".join([*common, f"listener {port} 127.0.0.1", "allow_anonymous true", *lines, ""]))
    return [program, "-c", str(path)]


def mosquitto_bridge(folder: Path, port: int, remote_port: int, args: argparse.Namespace) -> list[str]:
    version = "mqttv50" if args.version == "5" else "mqttv311"
    lines = [f"connection c{port}", f"address 127.0.0.1:{remote_port}", f"bridge_protocol_version {version}"]
    return mosquitto(folder, port, *lines, "notifications false", "restart_timeout 1", "topic a/# out 1")


def pybroker_bridge(folder: Path, port: int, remote_port: int, args: argparse.Namespace) -> list[str]:
    store = folder / f"{port}.db" if args.store else ":memory:"
    path = folder / f"{port}.toml"
    path.write_text(
        f'listen = ["tcp://127.0.0.1:{port}"]\nstore.path = "{store}"\n'
        f'[[bridges]]\nname = "c{port}"\naddress = "127.0.0.1:{remote_port}"\nversion = "{args.version}"\n'
        f'in_flight = {WINDOW}\ntopics = [{{filter = "a/#"}}]\n'
    )
    return [sys.executable, "-m", "broker", "-c", str(path)]


def cpu_seconds(pid: int) -> float:
    threads = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(path.read_text().split()[0]) for path in threads) / 1e9


async def open_client(port: int, topic_filter: str = "") -> OutgoingConnection:
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while True:
            try:
                connection = await connect(f"127.0.0.1:{port}", Connect())
                break
            except OSError:
                await asyncio.sleep(0.05)
    if topic_filter:
        await connection.subscribe([SubscribeRequest(topic_filter)])
    return connection


async def receive(connection: OutgoingConnection, count: int) -> None:
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while count > 0:
            count -= len(await connection.receive())


async def publish(
    connection: OutgoingConnection, window: int, seconds: float, limit: int = 1_000_000, prefix: str = "a"
) -> int:
    """Keep *window* messages unacknowledged, for *seconds* or *limit* messages. Return their number."""
    deadline = time.monotonic() + seconds
    count = 0

    async def loop() -> None:
        nonlocal count
        while time.monotonic() < deadline and count < limit:
            count += 1
            await connection.publish(Publish(f"{prefix}/{count % TOPICS}", PAYLOAD, 1))

    await asyncio.gather(*(loop() for _ in range(window)))
    return count


async def measure_cpu(
    port: int, pid: int, remote: OutgoingConnection, window: int, has_subscriber: bool
) -> float:
    """Return the bridged broker's CPU time for each message of one turn, in microseconds."""
    publisher = await open_client(port)
    subscriber = await open_client(port, "a/#" if has_subscriber else "")
    before = cpu_seconds(pid)
    count = await publish(publisher, window, TURN_SECONDS)
    await receive(remote, count)
    await receive(subscriber, count if has_subscriber else 0)
    used = cpu_seconds(pid) - before
    await publisher.close()
    await subscriber.close()
    return used / count * 1e6


async def measure_round_trip(link_port: int) -> float:
    """Return the link's round trip in seconds, which its timers make a little longer than the delay."""
    connection = await open_client(link_port)
    began = time.monotonic()
    count = await publish(connection, 1, TIMEOUT_SECONDS, 10, "elsewhere")
    seconds = time.monotonic() - began
    await connection.close()
    return seconds / count


async def measure_window(port: int, remote: OutgoingConnection, round_trip: float) -> float:
    """Return the messages for each round trip while a backlog drains."""
    publisher = await open_client(port)
    await publish(publisher, 1, TIMEOUT_SECONDS, 1)
    await receive(remote, 1)
    began = time.monotonic()
    count = await publish(publisher, WINDOW, TIMEOUT_SECONDS, WINDOW * DELAYED_ROUND_TRIPS)
    await receive(remote, count)
    round_trips = (time.monotonic() - began) / round_trip + 0.5  # the last answers are still under way
    await publisher.close()
    return count / round_trips


async def start_delayed_link(target: int) -> asyncio.Server:
    loop = asyncio.get_running_loop()

    async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(65536):
                loop.call_later(DELAY_SECONDS / 2, writer.write, data)
        writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", target)
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(carry(reader, far_writer), carry(far_reader, writer))

    return await asyncio.start_server(serve, "127.0.0.1", 0)


async def compare(folder: Path, stack: contextlib.ExitStack, args: argparse.Namespace) -> None:
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, cores[-1:])

    def start_bridge(build: Callable[..., list[str]], target: int) -> tuple[int, int]:
        port = free_port()
        return port, stack.enter_context(running(build(folder, port, target, args), cores[0]))

    def row(name: str, pairs: list[list[float]]) -> list[str]:
        medians = [f"{statistics.median(values):.1f}" for values in zip(*pairs, strict=True)]
        return [name, *medians, f"{statistics.median(theirs / ours for theirs, ours in pairs):.2f}"]

    remote_port = free_port()
    stack.enter_context(running(mosquitto(folder, remote_port), cores[-1]))
    remote = await open_client(remote_port, "a/#")
    bridges = [start_bridge(build, remote_port) for build in (mosquitto_bridge, pybroker_bridge)]
    rows = []
    for name, load in LOADS.items():
        turns = [[await measure_cpu(*each, remote, *load) for each in bridges] for _ in range(args.turns + 1)]
        rows.append(row(name, turns[1:]))  # the first turn warms up
    link = await start_delayed_link(remote_port)
    stack.callback(link.close)
    link_port = link.sockets[0].getsockname()[1]
    port, _ = start_bridge(pybroker_bridge, link_port)
    round_trip = await measure_round_trip(link_port)
    filled = await measure_window(port, remote, round_trip)
    await remote.close()
    print(markdown(["CPU µs per message", "mosquitto", "pybroker", "mosquitto / pybroker"], rows))
    delay = f"{round_trip * 1000:.0f} ms"
    print(f"\npybroker sends {filled:.1f} messages per round trip of {delay}, with a window of {WINDOW}.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--turns", type=int, default=20)
    parser.add_argument("--store", action="store_true", help="give pybroker a store; mosquitto has none")
    parser.add_argument("--version", choices=("5", "3.1.1"), default="5", help="MQTT version of the links")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        asyncio.run(compare(Path(folder), stack, args))


if __name__ == "__main__":
    main()

"""Compare queues with NATS JetStream, and measure workers, replay, delayed jobs and the cost to other topics.

    python -m benchmarks.queues [--turns N]

Needs nats-server and the `benchmark` extra.

The benchmark sends 100-byte messages over loopback from one Python client, with a window of 100 and one
acknowledgement per message. The servers keep running and take turns with 8,000 messages each, and the
medians count. The client is nats-py for JetStream, and a small one built on the broker's codec for MQTT, so
the rates compare client and server together. In the row "consume", neither client parses a delivery's
metadata; the other rows decode all properties.

JetStream's file storage acknowledges before syncing, like `store.fsync = "normal"`, which the broker uses
here.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import AbstractContextManager, AsyncExitStack, closing, contextmanager
from statistics import median
from typing import Any

from benchmarks.peers import find_program
from broker import Broker, Capacity, Config, Limits, Queues, RemoteQueues, Version
from broker.packet.codec import encode
from broker.packet.packets import Connect, Packet, Puback, Publish, Subscribe, SubscribeRequest
from broker.packet.raw import packet_bounds
from broker.packet.reader import PacketReader
from broker.runtime.futures import cancel_and_wait
from broker.transport.base import Connection
from broker.transport.memory import MemoryListener

WINDOW = 100
PAYLOAD = bytes(100)
TURN_MESSAGES = 8000  # about a quarter of a second
DELAYED_JOBS = 100_000
WORKERS, JOBS, JOB_SECONDS = 4, 80, 0.05
TIMEOUT_SECONDS = 120
PUBLISH_QOS_1 = 0x32
PUBACK_HEADER = b"\x40\x02"
V5 = Version.MQTT_5


@contextmanager
def server(command: list[str]) -> Iterator[int]:
    """Run a server, and yield the loopback port that it reports."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            output = ""
            for line in process.stdout or ():
                output += line
                if found := re.search(r"(?i)listening .*127\.0\.0\.1:(\d+)", line):
                    yield int(found[1])
                    return
            raise SystemExit(f"{command[0]} did not start:\n{output}")
        finally:
            process.terminate()


# ---- pybroker


class MqttClient:
    """A blocking MQTT 5 client."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = PacketReader(from_client=False)
        self._reader.version = V5
        self.send([Connect("", V5, properties={"receive_maximum": WINDOW})])
        self.receive()

    def send(self, packets: list[Packet]) -> None:
        self._socket.sendall(b"".join(encode(packet, V5) for packet in packets))

    def _read(self) -> bytes:
        data = self._socket.recv(8192)  # small reads keep the window moving
        if not data:
            raise ConnectionError("the broker closed the connection")
        return data

    def receive(self) -> list[Packet]:
        return list(self._reader.feed(self._read()))

    def subscribe(self, topic_filter: str) -> None:
        self.send([Subscribe(1, [SubscribeRequest(topic_filter, 1)])])

    def transfer(self, topic_name: str, publish: int, consume: int) -> None:
        """Publish and consume that many messages at QoS 1, decoding every packet."""
        sent = confirmed = received = 0
        while confirmed < publish or received < consume:
            numbers = range(sent, min(publish, confirmed + WINDOW))
            if numbers:
                self.send([Publish(topic_name, PAYLOAD, 1, packet_id=n % 65535 + 1) for n in numbers])
                sent += len(numbers)
            answers: list[Packet] = []
            for packet in self.receive():
                if isinstance(packet, Publish):
                    answers.append(Puback(packet.packet_id))
                elif isinstance(packet, Puback):
                    if packet.reason_code:
                        raise RuntimeError(f"a message was refused: {packet}")
                    confirmed += 1
            if answers:
                self.send(answers)
                received += len(answers)

    def drain(self, count: int) -> None:
        """Check and acknowledge each payload. Like nats-py, leave the delivery's metadata unparsed."""
        data = b""
        while count:
            data += self._read()
            acks = []
            offset = 0
            while 0 < (bounds := packet_bounds(data, offset))[1] <= len(data):
                start, end = bounds
                if data[offset] == PUBLISH_QOS_1:
                    if not data.endswith(PAYLOAD, start, end):
                        raise RuntimeError("received a wrong payload")
                    id_start = start + 2 + int.from_bytes(data[start : start + 2])
                    acks.append(PUBACK_HEADER + data[id_start : id_start + 2])
                offset = end
            data = data[offset:]
            self._socket.sendall(b"".join(acks))
            count -= len(acks)

    def close(self) -> None:
        self._socket.close()


def mqtt_rate(port: int, count: int, *, publish_to: str = "", read: str = "", decode: bool = True) -> float:
    with closing(MqttClient(port)) as client:
        started = time.perf_counter()
        if read:
            client.subscribe(read)
        if decode:
            client.transfer(publish_to, count if publish_to else 0, count if read else 0)
        else:
            client.drain(count)
        return count / (time.perf_counter() - started)


def daemon(folder: str, name: str, *settings: str) -> AbstractContextManager[int]:
    command = [sys.executable, "-m", "broker", "--listen", "tcp://127.0.0.1:0"]
    for setting in (f"store.path={folder}/{name}.db", "store.fsync=normal", *settings):
        command += ["--set", setting]
    return server(command)


def measure_replay(folder: str, count: int) -> dict[str, float]:
    with daemon(folder, "replay") as port:
        mqtt_rate(port, count, publish_to="$queue/q")
    rates = defaultdict(list)
    with daemon(folder, "replay", "capacity.fast_lane=false") as port:  # no record is in memory now
        for start in range(1, count, TURN_MESSAGES):
            rates["replay"].append(mqtt_rate(port, TURN_MESSAGES, read=f"$stream/@{start}/$queue/q"))
            rates["live"].append(mqtt_rate(port, TURN_MESSAGES, publish_to="live", read="live"))
    return {name: median(values) for name, values in rates.items()}


def measure_in_turns(folder: str, nats_server: str, turns: int) -> dict[str, float]:
    """Return the median rates of servers that run side by side and are loaded in turn."""
    rates = defaultdict(list)
    with (
        daemon(folder, "plain", 'store.fsync_for=["$queue/synced=always"]') as port,
        daemon(folder, "delayed") as delayed_port,
        server([nats_server, "-a", "127.0.0.1", "-p", "-1", "-js", "-sd", folder]) as nats_port,
    ):
        asyncio.run(add_delayed_jobs(delayed_port))
        for turn in range(turns):
            queue = f"$queue/q{turn}"
            for suffix, each in (("", port), (" beside delayed jobs", delayed_port)):
                rates["append" + suffix].append(mqtt_rate(each, TURN_MESSAGES, publish_to=queue))
                rates["consume" + suffix].append(mqtt_rate(each, TURN_MESSAGES, read=queue, decode=False))
            rates["consume, decoding all properties"].append(mqtt_rate(port, TURN_MESSAGES, read=queue))
            rates["consume with RemoteQueues"].append(asyncio.run(worker_rate(port, f"q{turn}")))
            rates["append, fsync always"].append(mqtt_rate(port, TURN_MESSAGES, publish_to="$queue/synced"))
            for name, rate in asyncio.run(measure_nats(nats_port, f"q{turn}", TURN_MESSAGES)).items():
                rates[name].append(rate)
    return {name: median(values) for name, values in rates.items()}


# ---- workers


async def add_delayed_jobs(port: int) -> None:
    async with RemoteQueues(f"tcp://127.0.0.1:{port}") as queues:
        for first in range(0, DELAYED_JOBS, WINDOW):
            delays = range(3600 + first, 3600 + first + WINDOW)
            await asyncio.gather(*(queues.publish("p", "q0", PAYLOAD, delay=delay) for delay in delays))


async def worker_rate(port: int, queue: str) -> float:
    async with RemoteQueues(f"tcp://127.0.0.1:{port}") as queues:
        started = time.perf_counter()
        async with queues.subscribe("worker", queue) as session:
            for _ in range(TURN_MESSAGES):
                await (await anext(session)).ack()
            return TURN_MESSAGES / (time.perf_counter() - started)


async def pool_time(port: int, queue: str) -> float:
    """Return how long the workers take for a backlog of equal jobs, relative to the ideal time."""
    finished: asyncio.Queue[None] = asyncio.Queue()

    async def work(queues: RemoteQueues) -> None:
        async for job in queues.subscribe("worker", queue, group="pool"):
            await asyncio.sleep(JOB_SECONDS)
            await job.ack()
            finished.put_nowait(None)

    async with asyncio.timeout(TIMEOUT_SECONDS), RemoteQueues(f"tcp://127.0.0.1:{port}") as queues:
        for _ in range(JOBS):
            await queues.publish("p", queue, PAYLOAD)
        started = time.perf_counter()
        workers = [asyncio.create_task(work(queues)) for _ in range(WORKERS)]
        for _ in range(JOBS):
            await finished.get()
        seconds = time.perf_counter() - started
        await cancel_and_wait(workers)
    return seconds / (JOBS * JOB_SECONDS / WORKERS)


# ---- NATS


async def measure_nats(port: int, name: str, count: int) -> dict[str, float]:
    import nats
    from nats.js.api import ConsumerConfig, StorageType

    async with asyncio.timeout(TIMEOUT_SECONDS), await nats.connect(f"nats://127.0.0.1:{port}") as connection:
        jetstream = connection.jetstream(publish_async_max_pending=WINDOW)
        await jetstream.add_stream(name=name, subjects=[name], storage=StorageType.FILE)
        started = time.perf_counter()
        for _ in range(count):
            await jetstream.publish_async(name, PAYLOAD)
        await jetstream.publish_async_completed()
        appended = time.perf_counter()

        done = asyncio.Event()
        received = 0

        async def acknowledge(message: Any) -> None:
            nonlocal received
            await message.ack()
            received += 1
            if received == count:
                done.set()

        config = ConsumerConfig(max_ack_pending=WINDOW)
        await jetstream.subscribe(name, durable="c", cb=acknowledge, manual_ack=True, config=config)
        await done.wait()
        consumed = time.perf_counter()
    return {"NATS append": count / (appended - started), "NATS consume": count / (consumed - appended)}


# ---- topics without a log


async def overhead(fast_lane: bool, samples: int) -> float:
    """Return the CPU time of QoS 0 messages beside a queue and a stream, relative to disabled queues."""
    burst = b"".join(encode(Publish(f"load/{n % 50}", PAYLOAD), V5) for n in range(250))

    async def cost(connection: Connection) -> int:
        started = time.process_time_ns()
        connection.write(burst)
        missing = len(burst)
        while missing:
            missing -= len(await connection.read())
        return time.process_time_ns() - started

    async with asyncio.timeout(TIMEOUT_SECONDS), AsyncExitStack() as brokers:
        connections = []
        for enabled in (True, False):
            config = Config(
                queues=Queues(enabled=enabled),
                capacity=Capacity(fast_lane=fast_lane),
                limits=Limits(maximum_outbound_packets=100_000),
            )
            broker = await brokers.enter_async_context(Broker(config, listen="memory:"))
            if enabled:
                await broker.queues.publish("p", "q", PAYLOAD)
                await broker.streams.record("recorded")
            listener = broker.listeners[0]
            assert isinstance(listener, MemoryListener)
            connection = listener.connect()
            for packet in (Connect("c", V5), Subscribe(1, [SubscribeRequest("load/#")])):
                connection.write(encode(packet, V5))
                await connection.read()
            connections.append(connection)
        with_logs, without = connections
        return median([await cost(with_logs) / await cost(without) for _ in range(samples)])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=10)
    options = parser.parse_args()
    nats_server = find_program("nats-server")

    with tempfile.TemporaryDirectory() as folder:
        rates = measure_in_turns(folder, nats_server, options.turns)
        rates |= measure_replay(folder, TURN_MESSAGES * options.turns)
        with daemon(folder, "pool") as port:
            pool = median(asyncio.run(pool_time(port, f"jobs{number}")) for number in range(3))
    print('pybroker: store.fsync = "normal". NATS: file storage, which syncs in the background.')
    for name, rate in rates.items():
        print(f"{name}: {rate:,.0f} messages/s")
    for name, base in (
        ("append", "NATS append"),
        ("consume", "NATS consume"),
        ("append beside delayed jobs", "append"),
        ("consume beside delayed jobs", "consume"),
        ("replay", "live"),
    ):
        print(f"{name} / {base}: {rates[name] / rates[base]:.2f}")
    print(f"{WORKERS} workers, {JOBS} jobs: {1 / pool:.2f} of the ideal speed")
    for lane in ("on", "off"):
        ratio = asyncio.run(overhead(lane == "on", 60 * options.turns))
        print(f"Speed on topics without a log, fast lane {lane}: {1 / ratio:.3f}")


if __name__ == "__main__":
    main()

"""Compare throughput with passwords and 1,000 access rules to throughput without them.

    python -m benchmarks.acl [rounds]

One publisher sends payloads of 20 to 120 bytes, each on a different topic from the previous one, to one
subscriber. Both are connected through memory, so no system calls hide the cost of the checks. It reports
the median ratio of messages per CPU second over alternating rounds.

The first message on each topic has to consult the rules, so the benchmark also reports its first round.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from broker import Broker, Config
from broker.auth.hashes import hash_pbkdf2
from broker.config import load
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import Connect, Publish, Subscribe, SubscribeRequest
from broker.transport.base import Connection
from broker.transport.memory import MemoryListener

VERSION = Version.MQTT_3_1_1
PASSWORD = b"benchmark"
MESSAGES_PER_READ = 250
MESSAGES_PER_ROUND = 10_000
PUBACK_BYTES = 4
LINES = 400
CASES = ((0, 50), (1, 50), (0, 5000), (1, 5000))  # QoS and number of topics


def secured_config(folder: Path) -> Config:
    """Write 1,000 rules, all of which apply to one of the two clients."""
    rules = ["user publisher", *(f"topic write plant/{line}/+" for line in range(LINES))]
    rules += ["user subscriber", *(f"topic read plant/{line}/#" for line in range(LINES))]
    rules += [f"topic deny plant/{line}/private" for line in range(100)]
    rules += [f"pattern devices/%u/{number}/#" for number in range(100)]
    (folder / "acl").write_text("\n".join(rules))
    hashed = hash_pbkdf2(PASSWORD)
    (folder / "passwords").touch(0o600)
    (folder / "passwords").write_text(f"publisher:{hashed}\nsubscriber:{hashed}\n")
    return load(None, {}, [f"acl.file={folder / 'acl'}", f"auth.password_file={folder / 'passwords'}"])


def encode_reads(qos: int, topics: int) -> list[bytes]:
    packets = []
    for number in range(MESSAGES_PER_ROUND):
        sensor, line = divmod(number % topics, LINES)
        payload = b"x" * (20 + number * 37 % 101)
        publish = Publish(f"plant/{line}/{sensor}", payload, qos, packet_id=number + 1 if qos else 0)
        packets.append(encode(publish, VERSION))
    starts = range(0, len(packets), MESSAGES_PER_READ)
    return [b"".join(packets[start : start + MESSAGES_PER_READ]) for start in starts]


async def connect_pair(broker: Broker) -> tuple[Connection, Connection]:
    listener = broker.listeners[0]
    assert isinstance(listener, MemoryListener)
    publisher = listener.connect()
    subscriber = listener.connect()
    for name, connection in (("publisher", publisher), ("subscriber", subscriber)):
        connection.write(encode(Connect(name, VERSION, user_name=name, password=PASSWORD), VERSION))
        await connection.read()
    subscriber.write(encode(Subscribe(1, [SubscribeRequest("plant/#")]), VERSION))
    await subscriber.read()
    return publisher, subscriber


async def read_exactly(connection: Connection, size: int) -> None:
    while size:
        data = await connection.read()
        if not 0 < len(data) <= size:
            raise AssertionError("the connection was closed or received too much")
        size -= len(data)


async def measure(config: Config, qos: int, topics: int, rounds: int) -> list[tuple[float, float]]:
    """Return the messages per CPU second of each round, without and with *config*."""
    reads = list(zip(encode_reads(qos, topics), encode_reads(0, topics), strict=True))

    async def rate(publisher: Connection, subscriber: Connection) -> float:
        began = time.process_time()
        async with asyncio.timeout(60):
            for sent, delivered in reads:
                publisher.write(sent)
                await read_exactly(subscriber, len(delivered))
                await read_exactly(publisher, qos * PUBACK_BYTES * MESSAGES_PER_READ)
        return MESSAGES_PER_ROUND / (time.process_time() - began)

    async with Broker(listen="memory:") as plain, Broker(config, listen="memory:") as secured:
        plain_pair = await connect_pair(plain)
        secured_pair = await connect_pair(secured)
        return [(await rate(*plain_pair), await rate(*secured_pair)) for _ in range(rounds)]


def main(arguments: Sequence[str]) -> None:
    rounds = int(arguments[0]) if arguments else 101
    print("| Messages per CPU second | Open | With rules | Ratio | Ratio in the first round |")
    print("|---|---:|---:|---:|---:|")
    with tempfile.TemporaryDirectory() as folder:
        config = secured_config(Path(folder))
        for qos, topics in CASES:
            samples = asyncio.run(measure(config, qos, topics, rounds))
            rates = " | ".join(f"{statistics.median(each):,.0f}" for each in zip(*samples, strict=True))
            ratios = [secured / plain for plain, secured in samples]
            ratio = statistics.median(ratios)
            print(f"| QoS {qos}, {topics:,} topics | {rates} | {ratio:.2f} | {ratios[0]:.2f} |")


if __name__ == "__main__":
    main(sys.argv[1:])

"""Measure the broker's CPU time per delivered message, with and without the fast lane.

    python benchmarks/lane.py [rounds]

A publisher and its QoS 0 subscribers are connected through memory in one process. The figures therefore
exclude system calls and include the clients' small share of the work. With one message per read, most of the
time goes to the event loop. Each figure is the median of the rounds; compare only figures from one machine.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import time
from collections.abc import Sequence
from typing import NamedTuple

from broker import Broker, Capacity, Config, Limits
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import Connect, Publish, Subscribe, SubscribeRequest
from broker.transport.base import Connection
from broker.transport.memory import MemoryListener


class Case(NamedTuple):
    title: str
    qos: int = 0
    messages_per_read: int = 250
    topics: int = 1
    sizes: tuple[int, int] = (64, 64)  # the range of payload sizes
    subscribers: int = 1
    version: Version = Version.MQTT_3_1_1
    properties: dict[str, object] | None = None


ROUND_NANOSECONDS = 100_000_000
TWO_PROPERTIES = {"message_expiry_interval": 3600, "content_type": "application/json"}
MIXED_SIZES = (20, 120)
CASES = (
    Case("QoS 0, 50 topics, 20 to 120 B, 250 per read", topics=50, sizes=MIXED_SIZES),
    Case("QoS 1, 50 topics, 20 to 120 B, 250 per read", 1, topics=50, sizes=MIXED_SIZES),
    Case("MQTT 5, two properties, 20 to 120 B", 0, 250, 50, MIXED_SIZES, 1, Version.MQTT_5, TWO_PROPERTIES),
    Case("QoS 0, 1 per read", messages_per_read=1),
    Case("QoS 0, one topic, 64 B, 250 per read"),
    Case("QoS 1, one topic, 64 B, 250 per read", 1),
    Case("QoS 1, one topic, 64 B, 20 per read", 1, 20),
    Case("QoS 0, fan-out 100, 50 per read, each delivery", messages_per_read=50, subscribers=100),
    Case("QoS 0, fan-out 100, 1 per read, each delivery", messages_per_read=1, subscribers=100),
)


def encode_read(case: Case, qos: int) -> bytes:
    """Return the packets that the publisher sends in one write."""
    smallest, largest = case.sizes
    packets = []
    for number in range(case.messages_per_read):
        payload = b"x" * (smallest + (largest - smallest) * (number * 7 % 16) // 15)
        topic_name = f"load/{number % case.topics}"
        packet_id = number + 1 if qos else 0
        publish = Publish(topic_name, payload, qos, packet_id=packet_id, properties=case.properties or {})
        packets.append(encode(publish, case.version))
    return b"".join(packets)


async def connect(broker: Broker, client_id: str, version: Version, topic_filter: str = "") -> Connection:
    """Connect a client, and subscribe it to *topic_filter* if one is given."""
    listener = broker.listeners[0]
    assert isinstance(listener, MemoryListener)
    connection = listener.connect()
    connection.write(encode(Connect(client_id, version), version))
    await connection.read()
    if topic_filter:
        connection.write(encode(Subscribe(1, [SubscribeRequest(topic_filter)]), version))
        await connection.read()
    return connection


async def read_exactly(connection: Connection, size: int) -> None:
    while size > 0:
        size -= len(await connection.read())
    if size:
        raise AssertionError("more bytes than were published")


async def measure_ns(case: Case, fast_lane: bool, rounds: int) -> float:
    limits = Limits(maximum_outbound_packets=100_000)
    config = Config(limits=limits, capacity=Capacity(fast_lane=fast_lane, sweep_interval=0))
    async with Broker(config, listen="memory:") as broker:
        subscribers = [
            await connect(broker, f"s{number}", case.version, "load/#") for number in range(case.subscribers)
        ]
        publisher = await connect(broker, "p", case.version)
        chunk = encode_read(case, case.qos)
        size = len(encode_read(case, 0))
        samples = []
        for _ in range(rounds):
            delivered = 0
            began = time.process_time_ns()
            while (spent := time.process_time_ns() - began) < ROUND_NANOSECONDS:
                publisher.write(chunk)
                for subscriber in subscribers:
                    await read_exactly(subscriber, size)
                if case.qos:
                    await read_exactly(publisher, 4 * case.messages_per_read)  # PUBACK
                delivered += case.messages_per_read * case.subscribers
            samples.append(spent / delivered)
        return statistics.median(samples)


def main(arguments: Sequence[str]) -> None:
    rounds = int(arguments[0]) if arguments else 5
    print("| ns each | fast lane | handlers |")
    print("|---|---:|---:|")
    for case in CASES:
        costs = [asyncio.run(measure_ns(case, fast_lane, rounds)) for fast_lane in (True, False)]
        print(f"| {case.title} |", " | ".join(f"{each:.0f}" for each in costs), "|", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])

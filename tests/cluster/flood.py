"""Flood a node whose NATS server is away, and measure its memory. Linux only."""

import re
import select
import time
from pathlib import Path

from tests.conformance import wire

PUBLISHERS = 16
MAX_BYTES = 256 << 20
MAX_SECONDS = 5


def memory_bytes(process, field="VmRSS"):
    status = Path(f"/proc/{process.process.pid}/status").read_text()
    return int(re.search(rf"{field}:\s+(\d+)", status)[1]) * 1024


def flood(node, fault, qos, size, retain=False):
    """Call *fault*, then publish until the node stops reading. Return its peak growth and the publishers.

    The publishers use MQTT 3.1.1, where no Receive Maximum holds them back.
    """
    clients = [node.connect(f"flood-{n}", version=4, clean_start=bool(n % 2)) for n in range(PUBLISHERS)]
    messages = b"".join(
        wire.publish(
            f"flood/{n}", bytes(size), qos=qos, packet_id=n if qos else None, retain=retain, version=4
        )
        for n in range(1, min(30_000, MAX_BYTES // PUBLISHERS // size))
    )
    unsent = {client.transport.sock: memoryview(messages) for client in clients}
    before = memory_bytes(node)
    fault()
    deadline = time.monotonic() + MAX_SECONDS
    while time.monotonic() < deadline and (writable := select.select([], list(unsent), [], 1.5)[1]):
        for stream in writable:
            try:
                unsent[stream] = unsent[stream][stream.send(unsent[stream][: 1 << 16]) :]
            except ConnectionError:  # MQTT 3.1.1 has no other way to refuse a message
                unsent[stream] = b""
            if not unsent[stream]:
                del unsent[stream]
    return memory_bytes(node, "VmHWM") - before, clients

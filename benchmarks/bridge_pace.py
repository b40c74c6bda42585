"""Send a backlog to mocks of a service that takes 100 messages a second, and print the share of that rate.

    python -m benchmarks.bridge_pace [MESSAGES]

All cases run at once and mostly wait. A share above 100 % comes from the burst that a limit allows at first.
"""

import asyncio
import itertools
import logging
import sys
import time
from collections.abc import Callable

from broker import Broker, Config
from broker.config import Bridge, BridgeTopic
from broker.packet.packets import Disconnect
from tests.bridge.cloud import RATE, Bucket, Cloud, Window

ANSWERS = {
    "discards": ("3.1.1", "ignore"),
    "answers 0x97": ("5", 0x97),
    "disconnects": ("5", Disconnect(0x96)),
    "closes": ("3.1.1", "close"),
}
LIMITS: dict[str, Callable[[], object]] = {
    "burst of 100": Bucket,
    "burst of 10": lambda: Bucket(10),
    "fixed seconds": Window,
}


async def measure(count: int, answer: str, limit: str, topics: int) -> str:
    version, excess = ANSWERS[answer]
    cloud = Cloud(excess, LIMITS[limit]())
    await cloud.start()
    rules = (BridgeTopic(filter="#"),)
    bridge = Bridge(name="up", address=f"127.0.0.1:{cloud.port}", version=version, topics=rules)
    async with Broker(Config(listen=(), bridges=(bridge,))) as broker:
        newest = {f"t/{number % topics}": b"%d" % number for number in range(count)}
        started_at = time.monotonic()
        for number in range(count):
            await broker.publish(f"t/{number % topics}", b"%d" % number, qos=1)
            await asyncio.sleep(0)  # the bridges share this loop
        deadline = started_at + 10 + 3 * count / RATE
        while (len(set(cloud.accepted)) < count or cloud.last != newest) and time.monotonic() < deadline:
            await asyncio.sleep(0.1)
        seconds = time.monotonic() - started_at
    await cloud.close()
    arrived = len(set(cloud.accepted))
    return (
        f"{answer:13} {limit:14} {topics:5} topics: {arrived / seconds / RATE:4.0%}, "
        f"{count - arrived} missing, {len(cloud.accepted) - arrived} repeated, "
        f"{cloud.refusals} refused, {cloud.connections} connections"
    )


async def main(count: int) -> None:
    logging.disable(logging.WARNING)
    cases = itertools.product(ANSWERS, LIMITS, (1, 10, count))
    print(*await asyncio.gather(*(measure(count, *case) for case in cases)), sep="\n")


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]) if sys.argv[1:] else 1500))

"""A program that embeds a broker with `run()`, for deployed.py.

python benchmarks/embedded.py URL [hook]
"""

from __future__ import annotations

import sys

from broker import Broker, ClientInfo, HookBase, Message


class Counter(HookBase):
    """Sees every message, and never waits."""

    count = 0

    async def on_publish(self, client: ClientInfo, message: Message) -> None:
        self.count += 1


if __name__ == "__main__":
    Broker(listen=sys.argv[1], hooks=[Counter()] if sys.argv[2:] else []).run()

"""An embedded broker on asyncio's own loop, for deployed.py.

python benchmarks/embedded.py URL [hook]
"""

from __future__ import annotations

import asyncio
import sys

from broker import Broker, ClientInfo, HookBase, Message


class Counter(HookBase):
    """Sees every message, and never waits."""

    count = 0

    async def on_publish(self, client: ClientInfo, message: Message) -> None:
        self.count += 1


if __name__ == "__main__":
    asyncio.run(Broker(listen=sys.argv[1], hooks=[Counter()] if sys.argv[2:] else []).serve())

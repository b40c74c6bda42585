"""A program that embeds a broker for deployed.py.

python benchmarks/embedded.py URL [FEATURE...]

Each feature that `HOOKS` names adds a hook. With `serve`, the program uses `serve()` instead of `run()`.
"""

from __future__ import annotations

import asyncio
import sys
from dataclasses import replace

from broker import Broker, ClientInfo, Connect, HookBase, Message, SubscribeRequest


class Counter(HookBase):
    """Sees every message, and never waits."""

    count = 0

    async def on_publish(self, client: ClientInfo, message: Message) -> None:
        self.count += 1


class Sleeper(HookBase):
    """Waits for each message, as for a nearby database."""

    async def on_publish(self, client: ClientInfo, message: Message) -> None:
        await asyncio.sleep(0.001)


class Gatekeeper(HookBase):
    def on_connect(self, client: ClientInfo, packet: Connect) -> bool:
        return True


class Tenant(HookBase):
    """Routes every topic below a prefix that the clients do not see."""

    def on_subscribe(self, client: ClientInfo, request: SubscribeRequest) -> SubscribeRequest:
        return replace(request, topic_filter="acme/" + request.topic_filter)

    def on_publish_received(self, client: ClientInfo, message: Message) -> Message:
        return message.with_(topic_name="acme/" + message.topic_name)

    def user_may_receive(self, user_name: str | None, client_id: str, topic_name: str) -> bool:
        return topic_name.startswith("acme/")

    def on_publish_deliver(self, client_id: str, message: Message) -> Message:
        return message.with_(topic_name=message.topic_name.removeprefix("acme/"))


HOOKS: dict[str, type[HookBase]] = {
    "hook": Counter,
    "waiting": Sleeper,
    "tenant": Tenant,
    "login": Gatekeeper,
}

if __name__ == "__main__":
    address, *features = sys.argv[1:]
    broker = Broker(listen=address, hooks=[HOOKS[name]() for name in features if name in HOOKS])
    if "serve" in features:
        asyncio.run(broker.serve())
    else:
        broker.run()

"""Faults that last until the test ends them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Self

from broker.errors import MqttError
from broker.hook.base import ClientInfo, Hold, HookBase, Origin
from broker.mqtt.client import Client, ClientContext
from broker.packet.message import Message
from broker.packet.packets import Connect, Packet


class Fault:
    """A fault that is in effect.

    It lasts until you leave its `with` or `async with` block, you call `end`, or the test finishes.
    """

    def __init__(self, end: Callable[[], None]) -> None:
        self._end = end

    def end(self) -> None:
        """End the fault. This needs no `await`, and further calls do nothing."""
        self._end()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.end()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await asyncio.to_thread(self.end)


class FaultInjector(HookBase):
    """Applies the active faults to packets. A client ID of None stands for all clients."""

    def __init__(self) -> None:
        self.refusals: dict[Fault, tuple[str | None, int]] = {}
        self.withholding: dict[Fault, str | None] = {}
        self._releases: dict[str, asyncio.Future[None]] = {}

    def install(self, context: ClientContext) -> None:
        """Intercept CONNECT. An `on_connect` hook would lock the admin API, and protect ClientIDs."""
        dispatch = context.dispatch

        def refuse_or_dispatch(client: Client, packet: Packet) -> Awaitable[None] | None:
            if isinstance(packet, Connect) and client.session is None:
                for client_id, reason in reversed(self.refusals.values()):
                    if client_id in (None, packet.client_id):
                        client.client_id = packet.client_id
                        raise MqttError("refused by the test", reason)
            return dispatch(client, packet)

        context.dispatch = refuse_or_dispatch

    def on_taken(self, client: ClientInfo | None, message: Message, dup: bool, origin: Origin) -> Hold | None:
        if origin != "client" or client is None or not message.qos or not self._withholds(client.client_id):
            return None
        if client.client_id not in self._releases:
            self._releases[client.client_id] = asyncio.get_running_loop().create_future()
        return Hold(acknowledgement=self._releases[client.client_id])

    def _withholds(self, client_id: str) -> bool:
        return any(each in (None, client_id) for each in self.withholding.values())

    def remove(self, fault: Fault) -> None:
        self.refusals.pop(fault, None)
        self.withholding.pop(fault, None)
        for client_id in list(self._releases):
            if not self._withholds(client_id):
                self._releases.pop(client_id).set_result(None)

    def release_all(self) -> None:
        while self._releases:
            self._releases.popitem()[1].set_result(None)

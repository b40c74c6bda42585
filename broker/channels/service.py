"""Connects the channel protocol to the broker."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from broker.channels.bridge import Bridge
from broker.channels.connection import ChannelSocket, PingSchedule
from broker.channels.hub import Hub
from broker.channels.presence import Presence
from broker.core.slices import Step
from broker.core.state import Core
from broker.transport.websocket import Handler
from broker.web.service import WebService


class ChannelService(WebService):
    """Serves `channels.path`, and the MQTT bridge and presence topics if they are enabled."""

    def __init__(self, core: Core) -> None:
        settings = core.config.channels
        super().__init__(core, "channels", settings.maximum_message_size)
        if not settings.bridge:
            self.require_listener()
        self._presence = Presence(core, self.spawn)
        self._hub = Hub(core, self._presence)
        self._pings = PingSchedule()
        self._bridge = Bridge(core, self._hub) if settings.bridge else None

    def http_routes(self) -> dict[str, Handler]:
        make_socket = partial(ChannelSocket, self, self._hub, self._pings)
        return {self.core.config.channels.path: self.websocket_route(make_socket)}

    def gauges(self) -> dict[str, int]:
        return {
            "channels/connected": len(self.sockets),
            "channels/registered": len(self._hub.members),
            "channels/open": len(self._hub.channel_ids),
        }

    async def start(self) -> None:
        await self._presence.start()

    def sweep(self, now: float) -> Iterable[Step]:
        yield from self._pings.sweep(now)
        if self._bridge is not None:
            self._bridge.sweep()
        yield from super().sweep(now)

    async def stop(self) -> None:
        if self._bridge is not None:
            self._bridge.stop()
        await super().stop()

"""Closes the connections and ends the sessions that this broker has. `Operations` adds the other nodes."""

from __future__ import annotations

import asyncio

from broker.errors import MqttError, ReasonCode
from broker.mqtt.client import Client
from broker.mqtt.server import MqttServer
from broker.mqtt.session_lifecycle import delete_session
from broker.mqtt.state import MqttState
from broker.session.session import Session

CAUSE = "disconnected by the broker's program"


class Disconnector:
    """Implements the methods of `Broker` with the same names."""

    def __init__(self, core: MqttState) -> None:
        self._core = core

    @property
    def _server(self) -> MqttServer:
        return next(each for each in self._core.services if isinstance(each, MqttServer))

    async def disconnect(
        self,
        client_id: str,
        reason: int = ReasonCode.ADMINISTRATIVE_ACTION,
        server_reference: str | None = None,
        cause: str = CAUSE,
    ) -> bool:
        client = self._core.access.find(client_id)
        if client is None:
            return False
        client.end(MqttError(cause, reason, server_reference=server_reference))
        if isinstance(client, Client):
            await self._server.wait_for_cleanup(client)
        return True

    async def disconnect_user(self, user_name: str, delete_sessions: bool) -> int:
        core = self._core
        candidates = {*self._server, *core.access.connected_clients()}
        clients = [each for each in candidates if each.user_name == user_name]
        for client in clients:
            client.end(MqttError(CAUSE, ReasonCode.ADMINISTRATIVE_ACTION))
        if delete_sessions and (sessions := [each for each in core.sessions if each.user_name == user_name]):
            core.journal.check_open()
            await self._delete_sessions(sessions, CAUSE)
        for client in clients:
            if isinstance(client, Client):
                await self._server.wait_for_cleanup(client)
        return len(clients)

    def sessions_of(self, user_name: str) -> list[str]:
        """Return the ClientIDs of a user's sessions."""
        return [each.client_id for each in self._core.sessions if each.user_name == user_name]

    async def delete_session(self, client_id: str, cause: str = CAUSE) -> bool:
        core = self._core
        core.journal.check_open()
        session = core.sessions.get(client_id)
        if session is None:
            return False
        await self._delete_sessions([session], cause)
        return True

    async def _delete_sessions(self, sessions: list[Session], cause: str) -> None:
        core = self._core
        grace_time = core.config.capacity.grace_time
        endings = {each.client_id: delete_session(core, each) for each in sessions}
        connected = endings.keys() & core.clients.keys()
        for client_id in connected:
            await self.disconnect(client_id, cause=cause)
        if offline := [task for client_id, task in endings.items() if client_id not in connected]:
            await asyncio.wait(offline, timeout=grace_time)  # it may be for the hook that is calling
        await core.journal.drain(grace_time)

"""Decides whether a new connection restores a session, authenticates or is refused."""

from __future__ import annotations

from typing import Protocol

from broker.cable.controller import Connection
from broker.cable.hub import Hub
from broker.cable.sessions import Session
from broker.cable.tokens import Token, TokenExpired
from broker.core.access import GatewayClient, check_user_name
from broker.errors import MqttError, NotAuthorized
from broker.packet.packets import Connect
from broker.transport.base import Peer
from broker.transport.http11 import Request
from broker.web.http import credentials


class Applicant(Protocol):
    """What admission needs from a connection."""

    hub: Hub
    peer: Peer
    connection: Connection
    extended: bool
    owes_disconnect: bool
    needs_on_connect: bool

    async def authenticate(self, connect: Connect, *, verified: bool = False) -> GatewayClient: ...


class Admission:
    """The handshake of one connection. The constructor raises HttpError for a malformed request."""

    def __init__(self, socket: Applicant, request: Request) -> None:
        self._socket = socket
        self._hub = socket.hub
        self._request = request
        user_name, password = credentials(request)
        self._connect = Connect(client_id=socket.connection.client_id, user_name=user_name, password=password)
        self._hub.core.access.apply_certificate_name(socket.peer, self._connect)
        self.old_sid = request.only("x-anycable-restore-sid") or request.parameters().get("sid", "")
        self.session: Session | None = None  # the session to restore
        self.has_remote_reply = False  # the application's transmissions include `welcome` or `disconnect`

    async def run(self) -> GatewayClient:
        """Return the accepted client. Raise MqttError or ControllerError."""
        hub = self._hub
        socket = self._socket
        connection = socket.connection
        try:
            verified = await self._identify()
        except MqttError as refusal:
            hub.core.stats.connections += 1
            self._report(refusal)
            raise
        if verified:  # nothing has checked the credentials in the request, so the hooks must not see them
            self._connect = Connect(client_id=connection.client_id, user_name=connection.user_name)
        client = await socket.authenticate(self._connect, verified=verified)
        if not verified:
            can_be_revoked = hub.core.access.has_login_rules or client.info.login is not None
            socket.needs_on_connect = can_be_revoked or (
                hub.core.hooks.authenticates
                and (bool(client.info.attributes) or client.client_id != connection.client_id)
            )
            if self.session is not None and self.session.user_name != client.user_name:
                self.session = None
            connection.user_name = client.user_name
            connection.identity = client.user_name or ""
        connection.client_id = client.client_id  # `on_connect` may have changed it
        if self.session is not None:
            connection.identity = self.session.identity
            connection.state = self.session.state
        elif not hub.controller.authenticates:
            try:
                await hub.call(hub.controller, "connect", connection)
            except MqttError as refusal:
                self._report(refusal)
                raise
        socket.owes_disconnect = True
        return client

    async def _identify(self) -> bool:
        """Try the sid, the token and the controller. Return False if the broker's own rules decide."""
        hub = self._hub
        connection = self._socket.connection
        token = hub.tokens.verify(self._request) if hub.tokens else None
        self.session = await self._find_session(token)
        if self.session is not None:
            connection.user_name = self.session.user_name
            return not self.session.needs_on_connect
        if token is not None:
            if not hub.core.wall() < token.expires_at:
                raise TokenExpired("the token has expired")
            connection.identity = token.identity
            connection.user_name = token.user_name
        elif hub.controller.authenticates:
            hub.core.access.check_quota(connection.client_id, None)  # spare the application a useless call
            self.has_remote_reply = hub.controller.is_remote
            await hub.call(hub.controller, "connect", connection)
            self._socket.owes_disconnect = True
        elif hub.tokens:
            raise NotAuthorized("the client sent no token (cable.jwt_secret)")
        else:
            return False
        connection.user_name = _user_name(connection.user_name, connection.identity)
        check_user_name(connection.user_name)
        return True

    async def _find_session(self, token: Token | None) -> Session | None:
        socket = self._socket
        session = await self._hub.sessions.find(self.old_sid) if socket.extended and self.old_sid else None
        if session is None or (session.local and not socket.peer.local):
            return None
        if session.needs_on_connect and self._hub.controller.authenticates:
            return None  # admitted before this controller was set
        if token is not None:
            claimed = (token.identity, _user_name(token.user_name, token.identity))
            return session if claimed == (session.identity, session.user_name) else None
        if self._hub.controller.authenticates or self._connect.user_name in (None, session.user_name):
            return session
        return None

    def _report(self, refusal: MqttError) -> None:
        core = self._hub.core
        core.stats.refuse(core.clock(), self._socket.peer.address, "", refusal)
        core.access.log_refusal(self._socket.peer, "cable", refusal.reason, str(refusal))


def _user_name(given: str | None, identity: str) -> str | None:
    return given or (None if identity in ("", "{}") else identity)

"""A WebSocket client of the channel protocol."""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Awaitable, Iterator
from uuid import uuid4

from broker.channels.hub import REQUEST_TYPES, Hub, HubMember, Reply
from broker.channels.late_failures import LateFailures, may_be_from_npm_client
from broker.errors import ReasonCode
from broker.packet.packets import Connect
from broker.transport.base import Peer, RawConnection
from broker.transport.frames import CloseCode, Opcode, encode_frame, text_frame
from broker.transport.http11 import HttpError, Request
from broker.web.http import credentials
from broker.web.json_text import JsonError, split_object, string_value
from broker.web.socket import SocketGroup, WebSocket, peer_host

SUBPROTOCOLS = ("channels-v1",)
PING = encode_frame(Opcode.PING, b"")
PING_INTERVAL_SECONDS = 20.0
MAX_UNANSWERED_PINGS = 2


class PingSchedule:
    """Pings each socket at its own time, without a timer for each."""

    def __init__(self) -> None:
        self._due: OrderedDict[ChannelSocket, float] = OrderedDict()  # earliest first

    def add(self, socket: ChannelSocket, now: float) -> None:
        self._due[socket] = now + PING_INTERVAL_SECONDS

    def discard(self, socket: ChannelSocket) -> None:
        self._due.pop(socket, None)

    def sweep(self, now: float) -> Iterator[None]:
        while self._due and next(iter(self._due.values())) <= now:
            socket = self._due.popitem(last=False)[0]
            self.add(socket, now)
            socket.ping()
            yield


class ChannelSocket(WebSocket):
    """Passes a client's requests to the hub, and is the hub's Link to that client."""

    __slots__ = ("_dialect", "_hub", "_late_failures", "_member", "_pings", "_unanswered_pings")

    accepts_binary = True

    def __init__(
        self, group: SocketGroup, hub: Hub, pings: PingSchedule, raw: RawConnection, peer: Peer
    ) -> None:
        super().__init__(group, raw, peer)
        self._hub = hub
        self._pings = pings
        self._member: HubMember | None = None
        self._unanswered_pings = 0
        self._dialect = "auto"
        self._late_failures: LateFailures | None = None

    async def handshake(self, request: Request) -> None:
        core = self._group.core
        self._dialect = request.parameters().get("failures", core.config.channels.failures)
        if self._dialect not in ("auto", "typed", "error"):
            raise HttpError(400, "The parameter failures must be auto, typed or error.")
        connection_id = str(uuid4())
        user_name, password = credentials(request, core.access.accepts_tokens(self.peer))
        client = await self.authenticate(Connect(connection_id, user_name=user_name, password=password))
        if not self.closed:
            self._member = HubMember(self, client, self._dialect != "error", connection_id)
            self._pings.add(self, core.clock())
            self.accept(request, request.subprotocol(SUBPROTOCOLS))

    def on_message(self, text: str) -> Awaitable[None] | None:
        member = self._member
        assert member is not None
        if receipt := self._hub.relay(member, text):
            self.send(text_frame(receipt.encode()))
            return None
        try:
            fields = split_object(text)
        except JsonError:
            fields = {}
        name = string_value(fields.get("type"))
        if name is None:
            self.close(CloseCode.UNSUPPORTED_DATA, "Invalid message format")
        elif name not in REQUEST_TYPES:
            shown = name[:100].encode(errors="replace").decode()
            self.close(CloseCode.UNSUPPORTED_DATA, f"Unknown request type: {shown}")
        else:
            reply = self._hub.handle(member, REQUEST_TYPES[name], fields)
            if reply.error and self._dialect == "auto" and may_be_from_npm_client(fields):
                return self._fail_late(name, reply)
            self._send_reply(reply)
        return None

    def _fail_late(self, request_name: str, reply: Reply) -> Awaitable[None] | None:
        template = (
            "channels client %s: %s failed: %s (the npm client sees only a timeout; "
            "add ?failures=error to its URL)"
        )
        details = (self.peer.address, request_name, reply.error)
        self._group.log.log(logging.INFO, reply.error, peer_host(self.peer), template, *details)
        if self.closed:  # by a hook
            return None
        if self._late_failures is None:
            self._late_failures = LateFailures(self._group.core, self._send_reply)
        return self._late_failures.add(reply)

    def _send_reply(self, reply: Reply) -> None:
        self.send_text(self._hub.encode(reply.type, reply.content))

    def send_text(self, text: str) -> None:
        self.send(text_frame(text.encode()))

    def offer_text(self, text: str) -> bool:
        return self.offer(text_frame(text.encode()))

    def ping(self) -> None:
        """Send a ping, or close the connection if the previous ones went unanswered."""
        if self.heard or self.is_blocked:  # blocked output delays pings and has a timeout of its own
            self._unanswered_pings = 0
        self.heard = False
        if self._unanswered_pings >= MAX_UNANSWERED_PINGS:
            self.close(CloseCode.POLICY_VIOLATION, "no answer to pings", ReasonCode.KEEP_ALIVE_TIMEOUT)
        else:
            self._unanswered_pings += 1
            self.send(PING)

    def on_close(self) -> None:
        self._pings.discard(self)
        if self._late_failures is not None:
            self._late_failures.discard()
        if self._member is not None:
            self._hub.remove(self._member)
            self._member = None

"""ClientIdentity: who a client is; Extra and Backpressure: what few connections have. An idle one takes
little.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from math import inf
from typing import Any, Final

from broker.errors import DisconnectedByClient, MqttError
from broker.hook.base import ClientInfo
from broker.hook.eager import PendingResult
from broker.packet.enums import Version


class Phase(IntEnum):
    """How far a connection has come."""

    NEW = 0  # no complete CONNECT yet
    AUTHENTICATING = 1  # enhanced authentication [MQTT5 4.12]
    CONNECTED = 2  # CONNACK 0x00 was sent
    CLOSED = 3  # nothing more is read or sent


class OptionalClientState:
    """Of one Client; made when the first of it is needed. Nobody changes EMPTY_CLIENT_STATE, which all others
    have.
    """

    __slots__ = (
        "auth_exchange",
        "connect_hooks_task",
        "detach_task",
        "dropped",
        "inbound_aliases",
        "inbound_qos2_ids",
        "outbound_aliases",
        "partial_reserved_bytes",
        "partial_since",
        "prechecked",
        "write_task",
    )  # fmt: skip

    def __init__(self) -> None:
        self.write_task: asyncio.Task[None] | None = None  # runs `OutputQueue.write_loop`
        self.connect_hooks_task: asyncio.Task[None] | None = None  # the hooks that are told of the connection
        self.detach_task: asyncio.Task[None] | None = None  # what sees to its session afterwards
        self.auth_exchange: object = None  # the state of enhanced authentication, for its handler
        self.partial_since: float | None = None  # a packet was begun then, and is not whole
        self.partial_reserved_bytes = 0  # bytes of it, in the budget
        self.inbound_aliases: Any = None  # InboundAliases, once the client uses any
        self.outbound_aliases: Any = None  # OutboundAliases, if the client takes any
        self.dropped: Counter[str] | None = None  # messages not delivered on this connection, by reason
        # Of the PUBLISH packets that are read next: what hooks were shown, and what they said (lane.asked).
        self.prechecked: deque[tuple[Any, Any]] | None = None
        # QoS 2 identifiers of this connection, PUBLISH to PUBCOMP
        self.inbound_qos2_ids: set[int] | None = None


EMPTY_CLIENT_STATE: Final = OptionalClientState()


@dataclass(slots=True)
class ConnectOptions:
    """What CONNECT asked for. Nobody changes one: all that ask for the same have it."""

    clean_start: bool
    keep_alive: int  # seconds: as the client asked, and once it is connected those in force
    session_expiry_interval: int  # seconds
    maximum_packet_size: int | None  # bytes
    request_problem_information: bool
    is_bridge: bool


MAX_INTERNED_OPTIONS: Final = 4096  # different ones that are shared
_interned_options: dict[tuple[Any, ...], ConnectOptions] = {}


def intern_connect_options(
    clean_start: bool = True, keep_alive: int = 0, expiry_interval: int = 0,
    maximum_packet_size: int | None = None, problem_information: bool = True, bridge: bool = False,
) -> ConnectOptions:  # fmt: skip
    """The one for all that asked for the same."""
    key = clean_start, keep_alive, expiry_interval, maximum_packet_size, problem_information, bridge
    found = _interned_options.get(key)
    if found is None:
        found = ConnectOptions(*key)
        if len(_interned_options) < MAX_INTERNED_OPTIONS:
            _interned_options[key] = found
    return found


READ_FINISHED: Final = 2  # `read_state` of who is read no more
HANDLER_RUNNING: Final = inf  # `last_packet_at` while a handler is at work
MIN_CONNACK_BYTES: Final = 5  # bytes: all that is safe to send while CONNECT was not understood
# there was no CONNECT yet
OPTIONS_BEFORE_CONNECT: Final = intern_connect_options(maximum_packet_size=MIN_CONNACK_BYTES)


class Backpressure:
    """What an OutputQueue knows of bytes that wait, for the socket, a commit or a feed; the others have
    NO_BACKPRESSURE.
    """

    __slots__ = (
        "blocked",
        "blocked_bytes",
        "blocked_since",
        "completed_seen",
        "control_bytes",
        "cork_batch",
        "full",
        "gate",
        "gated_bytes",
        "hold_future",
        "last_pending_bytes",
        "pending_reserved_bytes",
        "retained_feeds",
        "unblocked",
        "waker",
        "withheld",
        "write_loop_running",
    )  # fmt: skip

    def __init__(self) -> None:
        self.blocked = False  # the socket takes no more
        self.full = False  # and enough waits for it
        self.cork_batch = 0  # the batch that must be committed before anything leaves
        self.gate: deque[Any] | None = None
        self.blocked_bytes = 0  # of the byte budget
        self.blocked_since = 0.0
        self.control_bytes = 0
        self.gated_bytes = 0  # of the byte budget
        self.hold_future: asyncio.Future[None] | None = None  # what the first in the gate waits for
        self.last_pending_bytes = 0
        self.pending_reserved_bytes = 0  # in the byte budget
        self.write_loop_running = False  # write_loop runs
        self.waker: asyncio.Future[None] | None = None
        self.unblocked: asyncio.Future[None] | None = None
        self.retained_feeds: dict[str, list[Iterator[int]]] | None = None
        self.withheld: bytearray | None = None  # acknowledgements delayed to slow the client down
        self.completed_seen = 0

    @property
    def is_idle(self) -> bool:
        """Whether nothing of it is needed any more."""
        if self.write_loop_running or self.hold_future or self.retained_feeds or self.withheld is not None:
            return False
        waits = self.blocked or self.full or self.cork_batch or self.gate
        counted = self.blocked_bytes or self.gated_bytes or self.pending_reserved_bytes
        return not (waits or counted)


NO_BACKPRESSURE: Final = Backpressure()  # of all for whom nothing waits; nobody changes it


class ClientIdentity:
    """Who a client is, and how far its connection has come.

    Nearly all do without a ClientInfo, which takes 150 bytes, while there are no hooks, and without an
    OptionalClientState.
    """

    __slots__ = (
        "_client_id",
        "_connection",
        "_info",
        "_user_name",
        "backpressure",
        "close_reason",
        "last_packet_at",
        "optional",
        "options",
        "phase",
        "read_state",
        "version",
    )  # fmt: skip

    def __init__(self, connection: Any) -> None:
        """*connection* is a transport.Connection."""
        self._connection = connection
        self.phase = Phase.NEW
        self.optional = EMPTY_CLIENT_STATE
        self.backpressure = NO_BACKPRESSURE
        self._info: ClientInfo | None = None  # once somebody looks; then ClientID and User Name are there
        self._client_id = ""
        self._user_name: str | None = None
        self.version = Version.MQTT_5
        self.options = OPTIONS_BEFORE_CONNECT
        self.read_state = 0  # 1: somebody reads; READ_FINISHED: nobody will
        self.last_packet_at = 0.0  # or HANDLER_RUNNING
        self.close_reason: MqttError | None = None

    @property
    def read_finished(self) -> bool:
        """Nothing is read any more."""
        return self.read_state == READ_FINISHED

    @property
    def handler_running(self) -> bool:
        """A handler is at work: that is not the client's silence."""
        return self.last_packet_at == HANDLER_RUNNING

    @property
    def disconnected_normally(self) -> bool:
        """The client said DISCONNECT 0x00."""
        return isinstance(self.close_reason, DisconnectedByClient) and self.close_reason.reason == 0

    @property
    def idle_memory_bytes(self) -> int:
        """Bytes of memory that it takes while it is idle, about."""
        cost: int = self._connection.cost
        return cost

    @property
    def needs_own_encoding(self) -> bool:
        """A Maximum Packet Size or Topic Aliases: no frame fits all."""
        return self.options.maximum_packet_size is not None or self.optional.outbound_aliases is not None

    @property
    def supports_retain_as_published(self) -> bool:
        """See session.terms.Link."""
        return self.version is Version.MQTT_5 or self.options.is_bridge

    @property
    def peer(self) -> Any:
        """A transport.Peer: who is at the other end."""
        return self._connection.peer

    @property
    def client_id(self) -> str:
        return self._client_id if self._info is None else self._info.client_id

    @client_id.setter
    def client_id(self, client_id: str) -> None:
        self._client_id = client_id
        if self._info is not None:
            self._info.client_id = client_id

    @property
    def user_name(self) -> str | None:
        return self._user_name if self._info is None else self._info.user_name

    @user_name.setter
    def user_name(self, user_name: str | None) -> None:
        self._user_name = user_name
        if self._info is not None:
            self._info.user_name = user_name

    @property
    def dropped(self) -> int:
        """The number of messages to or from this connection that have been dropped."""
        return 0 if self.optional.dropped is None else self.optional.dropped.total()

    @property
    def info(self) -> ClientInfo:
        """What hooks see of it, made for the first who asks: 150 bytes that most connections do without."""
        return self.create_info(self.peer) if self._info is None else self._info

    def create_info(self, peer: Any) -> ClientInfo:
        """There are hooks, and they may look from now on. *peer* is its `peer`."""
        self._info = ClientInfo(
            self._client_id,
            self.version,
            self._user_name,
            None,
            self.options.clean_start,
            self.options.keep_alive,
            peer.address,
            peer.transport,
            peer.listener,
            peer.local,
            peer.certificate,
            authenticated=self.phase is Phase.CONNECTED,
            dropped=self.dropped,
        )
        return self._info

    def mark_authenticated(self) -> None:
        """CONNACK 0x00 is sent: hooks are told so, and nobody needs the password any more."""
        if self._info is not None:
            self._info.authenticated, self._info.password = True, None

    # ---- what hooks are told at the end: nobody counts for those who are not there

    def count_bytes_received(self, size: int) -> None:
        """*size* bytes of it were read."""
        if self._info is not None:
            self._info.bytes_received += size

    def count_publish_received(self) -> None:
        """It sent a PUBLISH."""
        if self._info is not None:
            self._info.publish_received += 1

    def count_publish_sent(self, count: int) -> None:
        """*count* PUBLISH packets are on their way to it."""
        if self._info is not None:
            self._info.publish_sent += count

    def ensure_optional(self) -> OptionalClientState:
        """Its `optional`, to put something there."""
        if self.optional is EMPTY_CLIENT_STATE:
            self.optional = OptionalClientState()
        return self.optional

    def discard_prechecked(self) -> None:
        """Nobody reads the messages any more that hooks were asked about already."""
        prechecked = self.optional.prechecked
        while prechecked:
            waits = prechecked.popleft()[1]
            if isinstance(waits, PendingResult):
                waits.close()

    # ---- what waits to be sent

    def _ensure_backpressure(self) -> Backpressure:
        """Its `backpressure`, to put something there."""
        if self.backpressure is NO_BACKPRESSURE:
            self.backpressure = Backpressure()
        return self.backpressure

    def release_idle_state(self) -> None:
        """Give it back, if nothing waits any more."""
        if self.backpressure is not NO_BACKPRESSURE and self.backpressure.is_idle:
            self.backpressure = NO_BACKPRESSURE

    @property
    def blocked(self) -> bool:
        """The socket takes no more."""
        return self.backpressure.blocked

    @property
    def full(self) -> bool:
        """And enough waits for it; see terms.Link."""
        return self.backpressure.full

    @property
    def corked(self) -> bool:
        """Nothing at all may leave before a commit."""
        return self.backpressure.cork_batch > 0

    @property
    def gate(self) -> deque[Any] | None:
        """What may leave after a commit, see outbound.Gated."""
        return self.backpressure.gate

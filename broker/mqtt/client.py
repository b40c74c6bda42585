"""One MQTT connection: its identity, its state, and the packets sent to it.

An idle client has no task and no buffers. When bytes arrive, the transport calls `Client.take`, which passes
them to input.py. That module has the read coroutine.

Sending never waits: packets go to `client.output` (see output.py, which has the write coroutine). While that
queue is full, QoS 0 messages are dropped and QoS 1 and 2 messages stay in the session.

The rules of the protocol are in handlers/, and state that outlives the connection is in the `Session`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from math import ceil, inf
from struct import Struct
from typing import Any, Final

from broker.config import Protocol
from broker.core.devices import Visit
from broker.errors import (
    DisconnectedByClient,
    MqttError,
    PacketTooLarge,
    ProbeEnded,
    QuotaExceeded,
    StreamEnded,
)
from broker.hook.addresses import ip_address_in
from broker.hook.base import ClientInfo
from broker.hook.cancellation import cancel_after_hook, cancel_task
from broker.hook.eager import PendingResult
from broker.mqtt.client_state import (
    EMPTY_CLIENT_STATE,
    OPTIONS_BEFORE_CONNECT,
    OptionalClientState,
    Pause,
    ReadState,
)
from broker.mqtt.client_state import Phase as Phase
from broker.mqtt.cut_off import unhandled_packets
from broker.mqtt.gate import AckSubject
from broker.mqtt.output import NO_BACKPRESSURE, OutputContext, OutputQueue
from broker.mqtt.refusal import encode_connack_refusal, encode_disconnect, error_properties
from broker.packet.codec import fit
from broker.packet.enums import Version
from broker.packet.message import Message, encode_publish
from broker.packet.packets import NO_PROPERTIES, Connack, Disconnect, Packet, Properties, Publish
from broker.packet.payloads import payload_bytes
from broker.packet.reader import PacketReader, Readers
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.futures import resolve, start_task
from broker.session import sending
from broker.session.alias import OutboundAliases, encode_aliased
from broker.session.backlog import Backlog
from broker.session.session import Session
from broker.session.will import set_will
from broker.store.budget import CLIENT_RESERVE_BYTES, SMALL_MESSAGE_BYTES
from broker.store.order import Action
from broker.transport.base import Connection, Peer

log = logging.getLogger("broker.client")

SUCCESS_ACK: Final = Struct(">BBH")  # PUBACK, PUBREC, PUBREL or PUBCOMP, in every protocol version
UPLOAD_STEP_BYTES: Final = 1024  # progress on an incomplete packet that restarts the timeouts
LOW_MEMORY_PARTIAL_BYTES: Final = 64 * 1024  # the largest incomplete packet to keep when memory is short
HANDLER_RUNNING: Final = inf  # a value of `last_packet_at` that suspends the client's timeouts
ACTIVITY_TICKS_PER_SECOND: Final = 8

# Looking up an enum member is slow on Python 3.11, and these are needed for every message.
NEW: Final = Phase.NEW
CLOSED: Final = Phase.CLOSED
IDLE: Final = ReadState.IDLE
READING: Final = ReadState.READING


@dataclass(slots=True, kw_only=True, eq=False, repr=False)
class ClientContext(OutputContext):
    """The objects and callbacks that all clients of one broker share."""

    protocol: Protocol
    readers: Readers
    shared_readers: dict[Version, PacketReader]  # for clients that have no reader of their own
    # Reports a dropped message, given the client_id, the message and the reason.
    dropped: Callable[[str, Message | None, str], None]
    # Calls the handler of a packet, and returns an awaitable if the handler has to wait.
    dispatch: Callable[[Client, Packet], Awaitable[None] | None]
    # `handle_input`, with whatever the hooks need around it.
    read: Callable[[Client, bytes], Pause | None]
    # Starts `read_loop`, and cleans up if the connection ends. With True, it does so only after returning.
    serve: Callable[[Client, Pause | None, bool], None]
    # Handles leading packets without decoding them, and returns the remaining bytes.
    fast_lane: Callable[[Client, bytes], bytes]
    fast_lane_first_bytes: tuple[int, ...] = ()  # of the packets that it is offered even if they arrive alone
    # Revokes a message that could not be stored, and returns the negative acknowledgement.
    reject_unstored: Callable[[Client, bytes, Message | None, Exception], bytes | None]
    promises_storage: Callable[[Message], bool] = lambda message: False  # as in `PublishPipeline`
    hasten_cleanup: Callable[[Client], bool] = lambda client: False  # see `MqttServer.hasten_cleanup`
    on_delivered: Callable[[str, Message, int], None] | None = None
    warnings: LogLimiter = field(default_factory=lambda: LogLimiter(log))
    coarse_time: float = -inf  # see `Client.record_activity`


def no_fast_lane(client: Client, data: bytes) -> bytes:
    """Stand in for the fast lane when it is disabled."""
    return data


class Client:
    """One MQTT connection. Use it only in the event loop's thread."""

    __slots__ = (
        "_client_id", "_user_name", "cached_info", "close_reason", "connected_at", "connection", "context",
        "last_packet_at", "optional", "options", "output", "parked_in", "pause", "phase",
        "publish_received", "quota_user_name", "read_state", "reader", "reads_without_fast_lane", "session",
        "task", "version",
    )  # fmt: skip

    origin: Final = "client"  # for the publish pipeline

    def __init__(self, connection: Connection, context: ClientContext) -> None:
        self.connection = connection
        self.context = context
        self._client_id = ""
        self._user_name: str | None = None
        # Once this exists it holds the client_id and the user_name, because hooks may change them there.
        self.cached_info: ClientInfo | None = None
        self.quota_user_name: str | None = None  # the user whose connection quota this client uses
        self.version = Version.MQTT_5
        self.options = OPTIONS_BEFORE_CONNECT
        self.optional = EMPTY_CLIENT_STATE
        self.session: Session | None = None
        self.phase = Phase.NEW
        self.close_reason: MqttError | None = None  # the first reason wins
        self.read_state = ReadState.IDLE
        self.pause: Pause | None = None  # what the read loop waits for, and the input behind that
        self.reader: PacketReader | None = None  # borrowed for CONNECT or for an incomplete packet
        # This many reads use the fast lane only if they hold several packets.
        self.reads_without_fast_lane = 0
        self.task: asyncio.Task[Any] | None = None  # the task of the read loop, if it needs one
        self.last_packet_at = 0.0  # before CONNECT, the time at which the connection was accepted
        self.parked_in: list[Client] | None = None  # owned by the server's SweepSchedule
        self.publish_received = 0
        self.output = OutputQueue(connection, context, self)
        self.record_activity()
        self.connected_at = self.last_packet_at

    # ---- identity

    @property
    def client_id(self) -> str:
        return self._client_id if self.cached_info is None else self.cached_info.client_id

    @client_id.setter
    def client_id(self, client_id: str) -> None:
        self._client_id = client_id
        if self.cached_info is not None:
            self.cached_info.client_id = client_id

    @property
    def user_name(self) -> str | None:
        return self._user_name if self.cached_info is None else self.cached_info.user_name

    @user_name.setter
    def user_name(self, user_name: str | None) -> None:
        self._user_name = user_name
        if self.cached_info is not None:
            self.cached_info.user_name = user_name

    @property
    def peer(self) -> Peer:
        """The remote end of the connection."""
        return self.connection.peer

    @property
    def host(self) -> str:
        """The peer's IP address, as in `info`."""
        return ip_address_in(self.peer.address)

    @property
    def info(self) -> ClientInfo:
        """The view of this client that hooks receive. It is created on first use to save memory."""
        return self.create_info(self.peer) if self.cached_info is None else self.cached_info

    def create_info(self, peer: Peer) -> ClientInfo:
        """Create `info`. Its traffic counters start now."""
        self.cached_info = ClientInfo(
            self._client_id, self.version, self._user_name, None, self.options.clean_start,
            self.options.keep_alive, peer.address, peer.transport, peer.listener, peer.local,
            peer.certificate, authenticated=self.phase is Phase.CONNECTED, dropped=self.dropped,
            asgi_scope=peer.asgi_scope, server_name=peer.server_name,
        )  # fmt: skip
        return self.cached_info

    def mark_authenticated(self) -> None:
        """Record for hooks that the connection was accepted, and forget the password."""
        if self.cached_info is not None:
            self.cached_info.authenticated = True
            self.cached_info.password = None

    # ---- state

    @property
    def is_closing(self) -> bool:
        """True once there is a `close_reason`. Unlike the attribute, mypyc does not narrow this."""
        return self.close_reason is not None

    @property
    def has_left(self) -> bool:
        """True if the client has closed its connection, and sent nothing after the packet being handled."""
        pause = self.pause
        return (pause is None or pause.offset >= len(pause.data)) and self.connection.is_at_end()

    @property
    def has_unread(self) -> bool:
        """True if the client has closed its connection, or has sent more, since the latest read."""
        return self.connection.has_unread()

    @property
    def disconnected_normally(self) -> bool:
        """True if the client sent DISCONNECT with Reason Code 0x00."""
        return isinstance(self.close_reason, DisconnectedByClient) and self.close_reason.reason == 0

    @property
    def read_finished(self) -> bool:
        return self.read_state is ReadState.FINISHED

    @property
    def handler_running(self) -> bool:
        """True while the broker is busy with this client's packets and reads no further ones."""
        return self.last_packet_at == HANDLER_RUNNING

    @property
    def blocked(self) -> bool:
        """True while the client's socket accepts no more bytes."""
        return self.output.blocked

    @property
    def full(self) -> bool:
        """True while the output queue has no room for messages."""
        return self.output.backpressure.full

    @property
    def needs_own_encoding(self) -> bool:
        """True if a Maximum Packet Size or Topic Aliases rule out sharing packets with other clients."""
        return self.options.maximum_packet_size is not None or self.optional.outbound_aliases is not None

    @property
    def supports_retain_as_published(self) -> bool:
        return self.version is Version.MQTT_5 or self.options.is_bridge

    @property
    def idle_memory_bytes(self) -> int:
        """The approximate memory that the connection uses while idle."""
        return self.connection.cost

    @property
    def memory_is_low(self) -> bool:
        """True while the broker is short of memory, which shortens this client's timeouts."""
        return not self.context.budget.allows(Action.SLOW_TRANSFER)

    def ensure_optional(self) -> OptionalClientState:
        """Return this client's optional state, allocating it on first use."""
        if self.optional is EMPTY_CLIENT_STATE:
            self.optional = OptionalClientState()
        return self.optional

    def release_idle_state(self) -> None:
        """Free the buffers and tables that an idle client does not need."""
        self.output.release_idle_state()
        if self.session is not None and self.session.client is self:
            self.session.release_idle_state()

    def record_activity(self) -> None:
        """Restart the Keep Alive timeout.

        Clients that are active in the same tick share one float object. Rounding up ensures that no
        timeout fires early.
        """
        context = self.context
        now = context.clock()
        if now > context.coarse_time:
            context.coarse_time = ceil(now * ACTIVITY_TICKS_PER_SECOND) / ACTIVITY_TICKS_PER_SECOND
        self.last_packet_at = context.coarse_time

    # ---- counters

    @property
    def dropped(self) -> int:
        """The number of messages to or from this connection that have been dropped."""
        return 0 if self.optional.dropped is None else self.optional.dropped.total()

    def count_drop(self, reason: str) -> None:
        """Count a dropped message to or from this client."""
        optional = self.ensure_optional()
        if optional.dropped is None:
            optional.dropped = Counter()
        optional.dropped[reason] += 1
        if self.cached_info is not None:
            self.cached_info.dropped += 1

    def describe_visit(self) -> Visit:
        active_at = min(self.last_packet_at, self.context.coarse_time)
        return Visit(
            self.user_name, self.peer.address, self.connected_at, active_at, self.publish_received,
            self.output.publish_sent,
        )  # fmt: skip

    def count_publish_sent(self, count: int) -> None:
        self.output.publish_sent += count
        if self.cached_info is not None:
            self.cached_info.publish_sent += count

    # ---- reading

    def take(self, data: bytes) -> bytes:
        """Handle bytes from the transport. Return those that it must buffer for a running read loop."""
        if self.read_state:
            return data
        self.read_state = READING
        pause = self.context.read(self, data)
        if pause is None and self.close_reason is None and self.read_state is READING:
            self.read_state = IDLE
        else:
            self.context.serve(self, pause, False)
        return b""

    def on_readable(self) -> None:
        """Start the read loop, because the transport has buffered input or has reached its end."""
        if self.read_state is IDLE:
            self.read_state = READING
            self.context.serve(self, None, True)
        elif self.read_state is READING:
            self.read_state = ReadState.NOTIFIED

    def finish_input(self, seconds: float) -> asyncio.Future[None] | None:
        """Return a future that is done when the input is handled, or after *seconds*. Do not cancel it.

        Return None if no input is waiting. Later calls share the deadline of the first. Meanwhile the client
        gets no PUBACK or PUBCOMP, because a publisher would answer those with further messages.
        """
        if self.read_state is IDLE or self.read_finished:
            return None
        optional = self.ensure_optional()
        if optional.input_finished is None:
            loop = asyncio.get_running_loop()
            finished: asyncio.Future[Any] = loop.create_future()
            timer = loop.call_later(seconds, resolve, finished)
            finished.add_done_callback(lambda _: timer.cancel())
            optional.input_finished = finished
            if not self.output.withholds_acknowledgements:
                self.output.withhold_acknowledgements(finished)
        return optional.input_finished

    @property
    def is_input_overdue(self) -> bool:
        """True if input is still waiting after the time that `finish_input` allowed."""
        return self.optional.input_finished is not None and self.optional.input_finished.done()

    def ensure_reader(self) -> PacketReader:
        """Return this client's packet reader, borrowing one from the pool if necessary."""
        if self.reader is None:
            self.reader = self.context.readers.take(None if self.phase is NEW else self.version)
        return self.reader

    # ---- incomplete packets

    @property
    def partial_bytes(self) -> int:
        """The number of bytes received so far of an incomplete packet."""
        return 0 if self.reader is None else self.reader.partial

    def track_partial_packet(self, completed_packet: bool) -> None:
        """Update the timeout and the reserved memory of an incomplete packet, or give the reader back.

        *completed_packet* says whether the read completed an earlier packet. Raise QuotaExceeded if there
        is no memory for the incomplete one.
        """
        size = self.partial_bytes
        if not size:
            if self.optional.partial_since is not None:
                self.optional.partial_since = None
            if self.reader is not None and self.phase > Phase.AUTHENTICATING:
                self.context.readers.give(self.reader)
                self.reader = None
            return
        optional = self.ensure_optional()
        if completed_packet or optional.partial_since is None:
            optional.partial_since = self.context.clock()
            self.context.watch_client(self)
        elif self._is_steady_upload(size):
            optional.partial_since = self.context.clock()
            self.record_activity()
        self.reserve_partial(size)
        if size > LOW_MEMORY_PARTIAL_BYTES:
            budget = self.context.budget
            if not budget.allows(
                Action.LARGE_PACKET if self.phase is Phase.CONNECTED else Action.SLOW_TRANSFER
            ):
                raise QuotaExceeded.at_limit(
                    "memory", "no memory for the rest of a large packet (capacity.maximum_bytes)"
                )

    def _is_steady_upload(self, size: int) -> bool:
        """Return True if an incomplete packet has grown enough to restart the client's timeouts."""
        if self.phase is not Phase.CONNECTED or self.memory_is_low:
            return False
        return size // UPLOAD_STEP_BYTES > self.optional.partial_reserved_bytes // UPLOAD_STEP_BYTES

    def reserve_partial(self, size: int) -> None:
        """Set the incomplete packet's share of the memory budget to *size* bytes."""
        if size and self.output.closed:
            size = 0
        reserved = self.optional.partial_reserved_bytes
        if size != reserved:
            self.context.budget.reserve(size - reserved)
            self.ensure_optional().partial_reserved_bytes = size

    # ---- sending

    def publish(
        self,
        message: Message,
        qos: int,
        retain: bool,
        identifiers: tuple[int, ...],
        packet_id: int = 0,
        dup: bool = False,
        after: int = 0,
    ) -> bool:
        """Queue a PUBLISH with these Subscription Identifiers, to leave once journal batch *after* commits.

        Return False if the message was dropped, and reported as such.
        """
        context = self.context
        output = self.output
        if qos == 0 and output.backpressure is not NO_BACKPRESSURE and self._drop_if_congested(message):
            return False
        if message.expires_at is not None:
            message.count_down(context.clock())  # updates the Message Expiry Interval
        batch = after or context.journal.delivery_gate_batch
        is_gated = batch > 0
        if output.gate and not is_gated:
            is_gated = (qos > 0 or output.backpressure.gates_qos_0) and context.journal.failure is None
        if dup or self.needs_own_encoding:
            # Other packets can overtake the gate, so one that waits there must not use or change an alias.
            aliases = None if is_gated else self.optional.outbound_aliases
            data = self._encode_publish(message, qos, retain, identifiers, packet_id, dup, aliases)
            if data is None:
                context.dropped(self.client_id, message, "packet_too_large")
                return False
        elif qos or identifiers:
            data = message.encode(self.version, qos, retain, packet_id, identifiers)
        else:
            data = message.frame(self.version, 0, retain)[0]  # all such subscribers share the packet
        context.stats.publish_sent += 1
        output.publish_sent += 1
        if context.stats.counts_payloads:
            context.stats.payload_sent += len(message.payload)
        if self.cached_info is not None:
            self.cached_info.publish_sent += 1
        if self.phase is CLOSED:
            return True
        if after and not qos:
            output.put_qos_0_after_commit(after, data)
        elif is_gated:
            output.put_after_commit(batch, data)
        else:
            output.put(data)
            is_uncounted = len(data) > SMALL_MESSAGE_BYTES and not output.blocked
            if is_uncounted and (
                len(data) > CLIENT_RESERVE_BYTES or context.budget.is_widely_shared(message.payload)
            ):
                output.flush()  # the budget counts this copy only once it waits for the socket
        if context.on_delivered is not None:
            context.on_delivered(self.client_id, message, qos)
        return True

    def _drop_if_congested(self, message: Message) -> bool:
        """Drop a QoS 0 message that has no room to wait for the socket. Return True if it was dropped."""
        must_wait = self.output.blocked or self.output.backpressure.gates_qos_0
        if self.output.full:
            reason = "outbound_full"
        elif must_wait and not self.context.budget.allows(Action.KEEP_QOS_0):
            reason = "memory"
        else:
            return False
        self.context.dropped(self.client_id, message, reason)
        return True

    def publish_queued_run(self, backlog: Backlog) -> bool:
        """Send the front of the session's backlog as one run. Return False if it must be sent one by one."""
        context = self.context
        # Only the fast lane can acknowledge a run without expanding it again.
        if (
            self.needs_own_encoding
            or context.fast_lane is no_fast_lane
            or context.journal.delivery_gate_batch
        ):
            return False
        run, batch = backlog.start_run(self.version)
        if run is None:
            return False
        if batch or (self.output.gate and context.journal.failure is None):
            self.output.put_after_commit(batch, run.packets, None, run.count)
        else:
            self.output.put(run.packets, run.count)
        context.stats.publish_sent += run.count
        self.output.publish_sent += run.count
        self.count_payloads_sent(run.packets)
        return True

    @property
    def takes_encoded(self) -> bool:
        context = self.context
        if self.needs_own_encoding or context.fast_lane is no_fast_lane:
            return False
        return not (context.journal.delivery_gate_batch or self.output.gate)

    def publish_encoded(self, packets: bytes, count: int) -> None:
        self.context.stats.publish_sent += count
        self.count_publish_sent(count)
        self.count_payloads_sent(packets)
        self.output.put(packets, count)

    def count_payloads_sent(self, packets: bytes) -> None:
        """Count the payloads of PUBLISH packets that are encoded for this client."""
        stats = self.context.stats
        if stats.counts_payloads:
            stats.payload_sent += payload_bytes(packets, self.version is Version.MQTT_5)

    def _encode_publish(
        self,
        message: Message,
        qos: int,
        retain: bool,
        identifiers: tuple[int, ...],
        packet_id: int,
        dup: bool,
        aliases: OutboundAliases | None,
    ) -> bytes | None:
        """Encode a PUBLISH for this client alone. Return None if it is too large [MQTT-3.1.2-24]."""
        seconds_left = message.count_down(self.context.clock())
        encode = partial(
            encode_publish, message, self.version, qos, retain, dup=dup, packet_id=packet_id,
            subscription_identifiers=identifiers, message_expiry_interval=seconds_left,
        )  # fmt: skip
        return encode_aliased(encode, message.topic_name, aliases, self.options.maximum_packet_size)

    def fits_packet_size(self, message: Message, qos: int, identifiers: tuple[int, ...]) -> bool:
        """Return True if the PUBLISH for *message* is within the client's Maximum Packet Size."""
        if self.options.maximum_packet_size is None:
            return True
        data = encode_publish(
            message, self.version, qos, False, packet_id=min(qos, 1), subscription_identifiers=identifiers
        )
        return len(data) <= self.options.maximum_packet_size

    def send(self, packet: Packet, after: int = 0) -> None:
        """Queue a control packet, to leave once journal batch *after* commits, or at once if that is 0.

        Close the connection if the packet cannot be made to fit the client's Maximum Packet Size.
        """
        if self.phase is CLOSED:
            return
        data = fit(packet, self.version, self.options.maximum_packet_size)
        if data is not None and after:
            self.output.put_after_commit(after, data)
        elif data is not None:
            self.output.put_control(data)
        elif isinstance(packet, Connack):
            self.abort(PacketTooLarge("CONNACK does not fit the client's Maximum Packet Size"))
        else:
            self.end(PacketTooLarge(f"{type(packet).__name__} does not fit the client's Maximum Packet Size"))

    def send_success_ack(
        self, first_byte: int, packet_id: int, after: int = 0, subject: AckSubject = None
    ) -> None:
        """Queue a successful PUBACK, PUBREC, PUBREL or PUBCOMP without creating a packet object."""
        if self.phase is not CLOSED:
            self.output.put_ack(SUCCESS_ACK.pack(first_byte, 2, packet_id), after, subject)

    def send_ack(self, packet: Packet, after: int, subject: AckSubject = None) -> None:
        """Queue an acknowledgement with any Reason Code. See `OutputQueue.put_after_commit`."""
        data = fit(packet, self.version, self.options.maximum_packet_size)
        if data is not None and self.phase is not CLOSED:
            self.output.put_ack(data, after, subject)

    def error_properties(self, error: MqttError) -> Properties:
        """Return the Reason String and User Properties for an acknowledgement, if the client wants them."""
        if self.version is not Version.MQTT_5 or not self.options.request_problem_information:
            return NO_PROPERTIES
        return error_properties(error, self.context.protocol)

    # ---- callbacks from the output queue; see `OutputOwner`

    def start_write_loop(self) -> None:
        self.ensure_optional().write_task = start_task(self._run_write_loop())

    async def _run_write_loop(self) -> None:
        try:
            await self.output.write_loop()
        except Exception as error:
            self.on_write_error(error)

    def on_writable(self) -> None:
        if self.session is not None and self.session.client is self:
            sending.send_pending(self.session)

    def on_write_error(self, error: Exception) -> None:
        self.abort_on_internal_error(error, "write loop")

    def promises_storage(self, message: Message) -> bool:
        return self.context.promises_storage(message)

    def build_negative_ack(self, ack: bytes, message: Message | None, failure: Exception) -> bytes | None:
        return self.context.reject_unstored(self, ack, message, failure)

    # ---- closing

    def fail(self, error: MqttError) -> None:
        """Close the connection, reporting *error* in CONNACK or DISCONNECT as the phase requires."""
        # The error is kept as `close_reason`, and its frames would keep the received packets alive.
        error.__traceback__ = None
        error.__context__ = None
        error.__cause__ = None
        if self.phase in (Phase.NEW, Phase.AUTHENTICATING):
            self.refuse_connect(error)
        else:
            self.end(error)

    def refuse_connect(self, error: MqttError) -> None:
        """Send a CONNACK for *error*, if the protocol has one, and close the connection."""
        if self.phase is CLOSED:
            return
        connack = encode_connack_refusal(
            error, self._requested_version(), self.options.maximum_packet_size, self.context.protocol
        )
        self.context.stats.refuse(
            self.context.clock(), self.peer.address, self.client_id, error, self._user_name
        )
        self.phase = CLOSED
        self.set_close_reason(error)
        if connack:
            self.output.write(connack)
        self._close()

    def _requested_version(self) -> Version | None:
        """Return the protocol version named in CONNECT, or None if it has not been read."""
        if self.reader is not None:
            return self.reader.version
        return None if self.phase is NEW else self.version

    def end(self, error: MqttError, *, flush: bool = False) -> None:
        """Close the connection and stop the read loop. An MQTT 5 client is sent DISCONNECT [MQTT5 4.13].

        Queued packets are sent first. If the socket is blocked they are discarded, unless *flush* is set.
        A running hook finishes, but no further packet is handled.
        """
        if self.phase is CLOSED:
            return
        was_connected = self.phase is Phase.CONNECTED
        self.set_close_reason(error)
        if flush or not self.output.blocked:
            self.output.release_acknowledgements()
            self.output.flush()
        self.output.discard()
        if was_connected and self.version is Version.MQTT_5:
            self._send_disconnect(error)
        self.phase = CLOSED
        self._close()
        self.interrupt()

    def interrupt(self) -> None:
        """Interrupt the read loop of a closed connection, after letting a running hook finish."""
        if self.task is not None and self.task is not asyncio.current_task():
            cancel_after_hook(self.task)

    def _send_disconnect(self, error: MqttError) -> None:
        data = encode_disconnect(error, self.options.maximum_packet_size, self.context.protocol)
        if data and not self.output.corked:  # DISCONNECT must not precede CONNACK [MQTT-3.14.0-1]
            self.context.stats.messages_sent += 1
            self.output.write(data)

    def flush_and_close(self) -> None:
        """Send the queued packets and close, after the client's DISCONNECT [MQTT-3.14.4-2]."""
        self._close()

    def abort(self, error: MqttError) -> None:
        """Drop the connection without sending anything, as a network failure would."""
        self.set_close_reason(error)
        self.phase = CLOSED
        self._cut_off_input()
        self.connection.abort()

    def abort_on_internal_error(self, error: Exception, where: str) -> None:
        """Log an unexpected exception from outside the read loop, and drop this connection only."""
        log.error(
            "client %s from %s: unexpected error", quote(self.client_id), self.peer.address, exc_info=error
        )
        self.abort(MqttError(f"unexpected error in the {where}: {error}"))
        self.cancel()

    def cancel(self) -> None:
        """Interrupt the read loop if it is waiting, even for a hook."""
        if self.task is not None:
            cancel_task(self.task)

    def end_reading(self) -> None:
        """Stop reading and writing for good, and detach from the transport."""
        self.read_state = ReadState.FINISHED
        self.discard_prechecked()
        if self.optional.write_task is not None:
            self.optional.write_task.cancel()
        if not self.output.closed:
            self._close()
        self.connection.attach(None)

    def discard_prechecked(self) -> None:
        """Drop the hook results of packets that will never be handled, closing any suspended hooks."""
        prechecked = self.optional.prechecked
        while prechecked:
            _, result = prechecked.popleft()
            if isinstance(result, PendingResult):
                result.close()

    async def wait_closed(self) -> None:
        """Wait until the transport has sent its remaining bytes and closed."""
        await self.connection.wait_closed()

    def set_close_reason(self, error: MqttError) -> None:
        if self.close_reason is None:
            self.close_reason = error

    def record_end_of_stream(self, text: str) -> None:
        is_probe = self.phase is NEW and not self.partial_bytes  # such as a TCP health check
        self.set_close_reason(ProbeEnded(text) if is_probe else StreamEnded(text))

    def _cut_off_input(self) -> None:
        """Report the packets behind the one that is waiting. A DISCONNECT still withdraws the will."""
        pause = self.pause
        session = self.session
        if pause is None or session is None:
            return
        self.pause = None
        count = 0
        for packet in unhandled_packets(pause.data[pause.offset :], self.connection, self.ensure_reader()):
            if isinstance(packet, Disconnect):
                if not packet.reason_code and session.client is self:
                    set_will(session, None)
                break
            count += 1
            self.report_cut_off(packet)
        if count:
            self.context.warnings.log(
                logging.WARNING, "cut_off", self.client_id,
                "client %s: %d packets behind the one in progress were not handled: %s",
                quote(self.client_id), count, self.close_reason,
            )  # fmt: skip

    def report_cut_off(self, packet: Packet) -> None:
        """Report an unhandled packet as a dropped message, if it is a PUBLISH."""
        if isinstance(packet, Publish):
            message = Message(packet.topic_name, packet.payload, packet.qos, client_id=self.client_id)
            self.context.dropped(self.client_id, message if packet.topic_name else None, "cut_off")

    def _close(self) -> None:
        """Release the buffers and close the transport."""
        if self.phase is not CLOSED:
            if self.optional.input_finished is not None or self.optional.takeover_count:
                self.output.release_acknowledgements()
            self.output.flush()
            self.phase = CLOSED
        self.output.close()
        self._cut_off_input()
        if self.reader is not None:
            self.reader.discard()
        self.reserve_partial(0)
        if self.optional.inbound_aliases is not None:
            self.optional.inbound_aliases.clear()
        self.connection.close()

"""Client: one connection that speaks MQTT."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from math import ceil, inf
from struct import Struct
from time import monotonic
from typing import Any, Final

from broker.config import Protocol
from broker.errors import (
    ImplementationSpecificError,
    MqttError,
    PacketTooLarge,
    ProbeEnded,
    QuotaExceeded,
    StreamEnded,
)
from broker.hook.cancellation import cancel_task
from broker.mqtt.identity import EMPTY_CLIENT_STATE, HANDLER_RUNNING, NO_BACKPRESSURE, READ_FINISHED
from broker.mqtt.identity import Phase as Phase
from broker.mqtt.output import OutputContext, OutputQueue
from broker.mqtt.refusal import check_first_bytes, encode_connack_refusal, encode_disconnect, error_properties
from broker.packet.codec import fit
from broker.packet.enums import Version
from broker.packet.message import Message, encode_publish
from broker.packet.packets import NO_PROPERTIES, Connack, Packet, Properties
from broker.packet.reader import PacketReader, Readers
from broker.session.alias import encode_aliased
from broker.session.session import Session
from broker.stats import Stats
from broker.transport.base import Connection, FramingError

log = logging.getLogger("broker.client")

ACK: Final = Struct(">BBH")  # PUBACK, PUBREC, PUBREL and PUBCOMP with Reason Code 0x00, in every version
EMPTY_DISCONNECT: Final = b"\xe0\0"  # DISCONNECT with nothing in it
UPLOAD_STEP_BYTES: Final = 1024
# seconds of packets of one client, or of all that are as busy, until everybody has a turn
TIME_SLICE_SECONDS = 0.01
# bytes of an unfinished packet that are too many when memory is short
LOW_MEMORY_PARTIAL_BYTES: Final = 64 * 1024


@dataclass(slots=True, kw_only=True)
class ClientContext(OutputContext):
    """What all clients of one broker share."""

    protocol: Protocol
    readers: Readers
    dropped: Callable[[str, Message | None, str], None]
    dispatch: Callable[[Client, Packet], Awaitable[None] | None]
    serve: Callable[[Client, bytes], None]  # runs a client that has this to read, or more, or is at its end
    fast_lane: Callable[[Client, bytes], bytes]  # the fast lane: gives what it does not take
    retry_fast_lane_in_task: bool = False  # in a task it takes more
    coarse_time: float = -inf  # when somebody was heard last, rounded up
    on_delivered: Callable[[str, Message, int], None] | None = None  # a PUBLISH is on its way
    # the same for CONNECT and DISCONNECT; whether it took it
    fast_connect: Callable[[Client, bytes], bool] | None
    # what an acknowledgement becomes
    reject_unstored: Callable[[Client, bytes, Any, Exception], bytes | None]


def no_fast_lane(client: Client, data: bytes) -> bytes:
    """The fast lane while it is closed."""
    return data


class Client(OutputQueue[ClientContext]):
    """One connection that speaks MQTT.

    What arrives is offered to the fast lane; `read_loop` alone decodes the rest and runs handlers, one packet
    after the other. What is to be sent is put into the OutputQueue that it is; nothing that sends ever waits.
    While the socket takes no more, QoS 0 is dropped and counted when `full`, QoS 1 and 2 stay in the session;
    who leaves too many control packets unread is not read.
    """

    __slots__ = (
        "quota_user_name",
        "reader",
        "session",
        "task",
    )

    def __init__(self, connection: Connection, context: ClientContext) -> None:
        super().__init__(connection, context)
        self.task: asyncio.Task[Any] | None = None  # what reads, unless the loop itself does
        self.record_activity()  # until it is connected: when it was accepted
        self.reader: PacketReader | None = None  # while something is read, or a packet is not whole
        self.session: Session | None = None
        self.quota_user_name: str | None = None  # the User Name that it counts for

    @property
    def is_closing(self) -> bool:
        """Asked anew after each packet: of `close_reason` itself mypyc would not believe that it changes."""
        return self.close_reason is not None

    def count_drop(self, reason: str) -> None:
        """A message to or from this client was dropped."""
        optional = self.ensure_optional()
        optional.dropped = optional.dropped or Counter()
        optional.dropped[reason] += 1
        if self._info is not None:
            self._info.dropped += 1

    def record_activity(self) -> None:
        """A packet of it was read now. Who is heard in the same eighth of a second has the same 32 bytes."""
        context, now = self._context, self._context.clock()
        if now > context.coarse_time:
            context.coarse_time = ceil(8 * now) / 8  # none is ever thought to be silent too early
        self.last_packet_at = context.coarse_time

    # ---- the life of the connection

    async def run(self, data: bytes = b"") -> bool:
        """Read *data* and all there is: True. Or until the connection ends: `close_reason` tells why."""
        self.task, ended = asyncio.current_task(), True
        try:
            ended = await self.read_loop(data)
        except MqttError as error:
            self.fail(error)
        except FramingError as error:
            self.close_reason = self.close_reason or StreamEnded(f"connection lost: {error}")
        except ConnectionError as error:
            self.close_reason = self.close_reason or self._stream_ended(f"connection lost: {error}")
        except asyncio.CancelledError:
            if self.close_reason is None:
                self.end(MqttError("cancelled"))
                raise
            if self_task := asyncio.current_task():
                self_task.uncancel()  # it was `end` that stopped the loop
        except Exception:
            log.exception("client %r from %s: unexpected error", self.client_id, self.peer.address)
            self.fail(ImplementationSpecificError("unexpected error in the read loop"))
        finally:
            self.task = None
            if ended:
                self.end_reading()
        self.release_reader()
        if not ended:
            self.read_state = 0
        return not ended

    def _stream_ended(self, text: str) -> StreamEnded:
        is_probe = self.phase is Phase.NEW and not self.partial_bytes
        return ProbeEnded(text) if is_probe else StreamEnded(text)

    def end_reading(self) -> None:
        """Nothing more is read."""
        self.read_state = READ_FINISHED
        self.discard_prechecked()
        if self.optional.write_task:
            self.optional.write_task.cancel()
        if not self.closed:
            self._close()
        self._connection.attach(None)

    def left(self) -> None:
        """Something must be read, or it is the end: see transport.Reader."""
        if not self.read_state:
            self.read_state = 1
            self._context.serve(self, b"")

    async def read_loop(self, data: bytes = b"") -> bool:
        """Bytes in, packets to their handlers, until all is read or the stream has ended; whether it has.

        Whoever sends much, or what takes long, goes on after everybody else had a turn.
        """
        connection, reader, context = self._connection, self.ensure_reader(), self._context
        stats, dispatch = context.stats, context.dispatch
        offer = None if context.fast_lane is no_fast_lane else self._offer
        while not self.is_closing:
            if not data and not connection.has_unread():
                return False
            fresh = not data or context.retry_fast_lane_in_task  # else what was given was offered before
            data = data or await connection.read()
            if not data:
                self.close_reason = self.close_reason or self._stream_ended(
                    "closed by the client without DISCONNECT"
                )
                return True
            stats.bytes_received += len(data)
            self.count_bytes_received(len(data))
            if self.phase is Phase.NEW and not reader.partial:
                check_first_bytes(data)
            turn_ends, progressed = time_slice_deadline(stats), False
            for packets in reader.parts(offer(data) if fresh and offer else data, offer):
                stats.messages_received += len(packets)
                self.last_packet_at, progressed = HANDLER_RUNNING, True
                if self.optional.partial_reserved_bytes:
                    self._count_partial(0)  # it is whole: whoever keeps it counts it
                for packet in packets:
                    waits = dispatch(self, packet)
                    if waits is not None:
                        await waits
                    if self.close_reason is not None:
                        return True
                    if monotonic() > turn_ends:
                        turn_ends = await yield_time_slice(stats)
                del packet, packets  # or they would be held until something comes again
                if self.should_pause_reading:
                    await self._until_taken()
            if progressed:
                self.record_activity()  # our own time is not the client's silence [B08]
            if reader.error is not None:
                raise reader.error
            data = b""
            self.track_partial_packet(progressed)
            if self.should_pause_reading:
                await self._until_taken()
        return True

    def take(self, data: bytes) -> bytes:
        """*data* arrived: the read loop has what the fast lane leaves. See transport.Reader."""
        if self.read_state:
            return data
        connect_path = self._context.fast_connect
        if (
            connect_path is not None
            and (self.phase is Phase.NEW or data == EMPTY_DISCONNECT)
            and connect_path(self, data)
        ):
            return b""
        rest = self._offer(data)
        self._context.stats.bytes_received += len(data) - len(rest)
        self.count_bytes_received(len(data) - len(rest))
        if rest and not self.read_state:
            self.read_state, data, rest = 1, rest, b""
            self._context.serve(self, data)
        return rest

    def _offer(self, data: bytes) -> bytes:
        """The fast lane takes what it can of *data*; gives the rest."""
        try:
            return self._context.fast_lane(self, data)
        except Exception as error:
            self.abort_on_internal_error(error, "fast lane")
        return b""

    def track_partial_packet(self, progressed: bool) -> None:
        """What came was read as far as it is whole; *progressed* says that some was. Raises QuotaExceeded."""
        held, budget = self.partial_bytes, self._context.budget
        if not held and self.optional is EMPTY_CLIENT_STATE:
            return
        optional = self.ensure_optional()
        if not held:
            optional.partial_since = None
        elif progressed or optional.partial_since is None:
            optional.partial_since = self._context.clock()
        elif self._is_steady_upload(held):
            optional.partial_since = self._context.clock()
            self.record_activity()
        self._count_partial(held)
        if held > LOW_MEMORY_PARTIAL_BYTES and (
            budget.is_exhausted or (budget.is_low and self.phase is not Phase.CONNECTED)
        ):
            raise QuotaExceeded("no memory for the rest of a large packet (capacity.maximum_bytes)")

    def _is_steady_upload(self, held: int) -> bool:
        """Return True if an unfinished packet has grown enough to restart the client's timeouts."""
        if self.phase is not Phase.CONNECTED or self.memory_is_low:
            return False
        return held // UPLOAD_STEP_BYTES > self.optional.partial_reserved_bytes // UPLOAD_STEP_BYTES

    def _count_partial(self, held: int) -> None:
        held, counted = 0 if self.closed else held, self.optional.partial_reserved_bytes
        if held != counted:
            self._context.budget.reserve(held - counted)
            self.ensure_optional().partial_reserved_bytes = held

    # ---- its reader: an idle connection has none

    @property
    def partial_bytes(self) -> int:
        """Bytes of an unfinished packet that are held."""
        return 0 if self.reader is None else self.reader.partial

    def ensure_reader(self) -> PacketReader:
        """Its reader, to read or to hold something."""
        if self.reader is None:
            self.reader = self._context.readers.take(None if self.phase is Phase.NEW else self.version)
        return self.reader

    def release_reader(self) -> None:
        """Nobody reads: one that holds nothing is for whoever needs one next."""
        reader = self.reader
        if reader is not None and self.phase > Phase.AUTHENTICATING and self._context.readers.give(reader):
            self.reader = None

    @property
    def memory_is_low(self) -> bool:
        """Whether memory is short: an unfinished packet has a moment only."""
        return self._context.budget.is_low

    async def _until_taken(self) -> None:
        """The client reads nothing of what it asks for: read no more of it until it does."""
        self.last_packet_at = HANDLER_RUNNING  # the time we do not read is not held against the client
        await self.wait_to_resume_reading()
        self.record_activity()

    def fail(self, error: MqttError) -> None:
        """A breach by the client, or our own failure: say the Reason Code where the version has a way."""
        error.__traceback__ = error.__context__ = error.__cause__ = None  # their frames hold what was read
        if self.phase in (Phase.NEW, Phase.AUTHENTICATING):
            self.refuse_connect(error)
        else:
            self.end(error)

    @property
    def _version_said(self) -> Version | None:
        """The version that CONNECT names; None while that is not known."""
        if self.reader is not None:
            return self.reader.version
        return None if self.phase is Phase.NEW else self.version

    def refuse_connect(self, error: MqttError) -> None:
        """Answer CONNECT with *error*, or with nothing where the standard has no answer, and close."""
        protocol = self._context.protocol
        data = encode_connack_refusal(error, self._version_said, self.options.maximum_packet_size, protocol)
        if self.phase is not Phase.CLOSED:
            self._context.stats.connections_refused += 1
            self.phase = Phase.CLOSED
            self.close_reason = self.close_reason or error
            if data:
                self.write(data)
            self._close()

    def end(self, error: MqttError, *, flush: bool = False) -> None:
        """Close from our side: DISCONNECT with the Reason Code to a 5.0 client, nothing to 3.x [4.13].

        What collected in this turn leaves first; what waits for a socket that takes no more is thrown
        away, unless *flush*. May be called from anywhere; the read loop is stopped where it stands.
        """
        if self.phase is Phase.CLOSED:
            return
        connected = self.phase is Phase.CONNECTED
        self.close_reason = self.close_reason or error
        if flush or not self.blocked:
            self.release_acknowledgements()
            self.flush()
        self.discard_output()
        if connected and self.version is Version.MQTT_5:
            self._say_disconnect(error)
        self.phase = Phase.CLOSED
        self._close()
        if self.task is not None and self.task is not asyncio.current_task():
            cancel_task(self.task)

    def _say_disconnect(self, error: MqttError) -> None:
        data = encode_disconnect(error, self.options.maximum_packet_size, self._context.protocol)
        if data and not self.corked:  # a CONNACK that was not sent comes before everything
            self._context.stats.messages_sent += 1
            self.write(data)

    def flush_and_close(self) -> None:
        """The client said DISCONNECT: send what is queued, read no more, close [MQTT-3.14.4-2]."""
        self.flush()
        self.phase = Phase.CLOSED
        self._close()

    def abort(self, error: MqttError) -> None:
        """Give the connection up at once, as after a network failure."""
        self.close_reason = self.close_reason or error
        self.phase = Phase.CLOSED
        self._connection.abort()

    def _close(self) -> None:
        if self.phase is not Phase.CLOSED:
            self.flush()
            self.phase = Phase.CLOSED
        self.close_output()
        if self.reader is not None:
            self.reader.discard()
        self._count_partial(0)
        if self.optional.inbound_aliases is not None:
            self.optional.inbound_aliases.clear()
        self._connection.close()

    async def wait_closed(self) -> None:
        """Wait until the bytes are gone and the connection with them."""
        await self._connection.wait_closed()

    def cancel(self) -> None:
        """Stop the read loop where it stands."""
        if self.task is not None:
            cancel_task(self.task)

    # ---- sending

    def publish(
        self, message: Message, qos: int, retain: bool, identifiers: tuple[int, ...],
        packet_id: int = 0, dup: bool = False, after: int = 0,
    ) -> bool:  # fmt: skip
        """Queue a PUBLISH; False: dropped and counted. See terms.Link, and Message.frame for its bytes."""
        if (
            qos == 0
            and self.backpressure is not NO_BACKPRESSURE
            and (self.full or (self.blocked and self.budget.is_low))
        ):
            reason = "outbound_full" if self.full else "memory"
            self._context.dropped(self.client_id, message, reason)
            return False
        if message.expires_at is not None:
            message.count_down(self._context.clock())  # the frame says what is left, for all in this second
        if identifiers or dup or self.needs_own_encoding:
            data = self._encode(message, qos, retain, identifiers, packet_id, dup)
            if data is None:
                self._context.dropped(self.client_id, message, "packet_too_large")
                return False
        elif qos:
            head, tail = message.frame(self.version, qos, retain)
            data = b"".join((head, packet_id.to_bytes(2, "big"), tail))
        else:
            data = message.frame(self.version, 0, retain)[0]
        self._context.stats.publish_sent += 1
        self.count_publish_sent(1)
        if self.phase is Phase.CLOSED:
            return True
        if self._context.on_delivered is not None:
            self._context.on_delivered(self.client_id, message, qos)
        journal = self._context.journal
        after = after or journal.delivery_gate_batch
        if after or (qos and self.backpressure.gate and journal.failure is None):
            self.put_after_commit(after, data)
        else:
            self.put(data)
        return True

    def publish_queued_run(self, session: Session) -> bool:
        """See terms.Link. Runs are the fast lane's: it knows what to do with their PUBACKs."""
        context = self._context
        if (
            self.needs_own_encoding
            or context.fast_lane is no_fast_lane
            or context.journal.delivery_gate_batch
        ):
            return False
        run, after = session.start_queued_run(self.version)
        if run is not None and (after or (self.gate and context.journal.failure is None)):
            self.put_after_commit(after, run.packets, None, run.count)
        elif run is not None:
            self.put(run.packets, run.count)
        context.stats.publish_sent += 0 if run is None else run.count
        return run is not None

    def _encode(
        self, message: Message, qos: int, retain: bool, identifiers: tuple[int, ...],
        packet_id: int, dup: bool,
    ) -> bytes | None:  # fmt: skip
        """The PUBLISH for this client alone; None: it may not be sent that much [MQTT-3.1.2-24]."""
        left = message.count_down(self._context.clock())
        encode = partial(
            encode_publish, message, self.version, qos, retain,
            dup=dup, packet_id=packet_id, subscription_identifiers=identifiers, message_expiry_interval=left,
        )  # fmt: skip
        aliases = self.optional.outbound_aliases
        return encode_aliased(encode, message.topic_name, aliases, self.options.maximum_packet_size)

    def fits_packet_size(self, message: Message, qos: int, identifiers: tuple[int, ...]) -> bool:
        """Whether its PUBLISH is within the client's Maximum Packet Size; see terms.Link."""
        if self.options.maximum_packet_size is None:
            return True
        data = encode_publish(
            message, self.version, qos, False, packet_id=min(qos, 1), subscription_identifiers=identifiers
        )
        return len(data) <= self.options.maximum_packet_size

    def release_idle_state(self) -> None:
        super().release_idle_state()
        if self.session is not None and self.session.client is self:
            self.session.release_idle_state()

    def on_writable(self) -> None:
        """The socket takes data again: so may the session."""
        if self.session is not None and self.session.client is self:
            self.session.send_pending()

    def send(self, packet: Packet, after: int = 0) -> None:
        """Queue a control packet; never dropped for data. One that cannot be made small enough ends us.

        It leaves when batch *after* is committed; 0: at once.
        """
        if self.phase is Phase.CLOSED:
            return
        data = fit(packet, self.version, self.options.maximum_packet_size)
        if data is not None and after:
            self.put_after_commit(after, data)
        elif data is not None:
            self.put_control(data)
        elif isinstance(packet, Connack):
            self.abort(PacketTooLarge("CONNACK does not fit the client's Maximum Packet Size"))
        else:
            self.end(PacketTooLarge(f"{type(packet).__name__} does not fit the client's Maximum Packet Size"))

    def send_success_ack(self, first_byte: int, packet_id: int, after: int = 0, message: Any = None) -> None:
        """PUBACK 0x40, PUBREC 0x50, PUBREL 0x62 or PUBCOMP 0x70 of success; see
        OutputQueue.put_after_commit.
        """
        if self.phase is Phase.CLOSED:
            return
        if after or self.backpressure.gate:
            self.put_after_commit(after, ACK.pack(first_byte, 2, packet_id), message)
        else:
            self.put_control(ACK.pack(first_byte, 2, packet_id))

    def send_ack(self, packet: Packet, after: int, message: Any = None) -> None:
        """As `send_success_ack`, for one with another Reason Code."""
        data = fit(packet, self.version, self.options.maximum_packet_size)
        if data is None or self.phase is Phase.CLOSED:
            return
        if after or self.backpressure.gate:
            self.put_after_commit(after, data, message)
        else:
            self.put_control(data)

    # ---- what OutputQueue needs of it

    def start_write_loop(self) -> None:
        self.ensure_optional().write_task = asyncio.create_task(self._guarded_write_loop())

    async def _guarded_write_loop(self) -> None:
        try:
            await self.write_loop()
        except Exception as error:
            self.on_write_error(error)

    def on_write_error(self, error: Exception) -> None:
        self.abort_on_internal_error(error, "write loop")

    def abort_on_internal_error(self, error: Exception, where: str) -> None:
        """A bug of ours, outside of the read loop: it costs this client its connection."""
        log.error("client %r from %s: unexpected error", self.client_id, self.peer.address, exc_info=error)
        self.abort(MqttError(f"unexpected error in the {where}: {error}"))
        self.cancel()

    def build_negative_ack(self, acknowledgement: bytes, about: Any, failure: Exception) -> bytes | None:
        return self._context.reject_unstored(self, acknowledgement, about, failure)

    def error_properties(self, error: MqttError) -> Properties:
        """Reason String and User Properties for an acknowledgement; none if the client wants none."""
        if self.version is not Version.MQTT_5 or not self.options.request_problem_information:
            return NO_PROPERTIES
        return error_properties(error, self._context.protocol)


def time_slice_deadline(stats: Stats) -> float:
    """When a client that begins its turn now must give way, on the clock `time.monotonic`."""
    return monotonic() + TIME_SLICE_SECONDS / (1 + stats.busy)


async def yield_time_slice(stats: Stats) -> float:
    """Let everybody have a turn of the loop; when the next one ends."""
    stats.busy += 1
    try:
        await asyncio.sleep(0)
    finally:
        stats.busy -= 1
    return time_slice_deadline(stats)

"""The server side of a WebSocket that carries text messages.

Input is handled inside the transport's read callback. A socket has a task only while a handler waits or
its output is blocked. Frames are collected and written once per iteration of the event loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Coroutine
from typing import Any, ClassVar

from broker.core.access import GatewayClient
from broker.core.rate_limits import InputRate, limits_input
from broker.core.slices import SlicedQueue
from broker.core.state import Core
from broker.errors import MqttError, ReasonCode
from broker.hook.login import TopicRules
from broker.packet.packets import Connect
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.futures import start_task
from broker.runtime.timing import monotonic, sleep
from broker.store.budget import SMALL_MESSAGE_BYTES
from broker.store.order import Action
from broker.transport.base import Peer, RawConnection
from broker.transport.frames import Binary, Close, CloseCode, Event, Invalid, Text
from broker.transport.http11 import HttpError, Request
from broker.transport.websocket import accept_key, finish_closing, upgrade_response
from broker.transport.websocket_protocol import WebSocketProtocol

log = logging.getLogger("broker.web")

IDLE_BYTES = 2000  # estimated memory of a connection, without its transport
BATCH_BYTES = 64 * 1024  # output of this size is written without waiting for the end of the iteration
PROGRESS_BYTES = 1024  # of an unfinished message, per `limits.partial_packet_timeout`
TIME_SLICE_SECONDS = 0.005
CLOSE_TIMEOUT_SECONDS = 0.5  # for the peer's Close frame

# The reason that `on_disconnect` gets when the server closes with each code.
DISCONNECT_REASONS: dict[int, int] = {
    CloseCode.NORMAL: ReasonCode.SUCCESS,
    CloseCode.GOING_AWAY: ReasonCode.SERVER_SHUTTING_DOWN,
    CloseCode.PROTOCOL_ERROR: ReasonCode.PROTOCOL_ERROR,
    CloseCode.UNSUPPORTED_DATA: ReasonCode.MALFORMED_PACKET,
    CloseCode.INVALID_PAYLOAD: ReasonCode.MALFORMED_PACKET,
    CloseCode.POLICY_VIOLATION: ReasonCode.ADMINISTRATIVE_ACTION,
    CloseCode.MESSAGE_TOO_BIG: ReasonCode.PACKET_TOO_LARGE,
    CloseCode.TRY_AGAIN_LATER: ReasonCode.QUOTA_EXCEEDED,
}


class SocketGroup:
    """The state that the sockets of one front end share."""

    def __init__(self, core: Core, protocol: str, maximum_message_size: int) -> None:
        """*protocol* is the value of `ClientInfo.protocol` and the name of the section in the settings."""
        self.core = core
        self.protocol = protocol
        self.maximum_message_size = maximum_message_size
        self.size_setting = f"{protocol}.maximum_message_size"
        self.log = LogLimiter(log, core.clock)
        self.sockets: set[WebSocket] = set()
        self.timed: set[WebSocket] = set()  # sockets with blocked output or an unfinished message
        self.tasks: set[asyncio.Task[None]] = set()
        self.unflushed: list[WebSocket] = []
        # Idle sockets whose stream has ended. A stop does not let them wait for their turn.
        self.departing: SlicedQueue[WebSocket] = SlicedQueue(
            core.slicer, lambda socket: asyncio.wait([socket.start_reading()])
        )
        self.is_stopping = False

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run *work* in a task that the broker waits for when it stops."""
        task = start_task(work)
        self.tasks.add(task)
        task.add_done_callback(self._task_done)
        return task

    def _task_done(self, task: asyncio.Task[None]) -> None:
        self.tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):
            log.error("%s: unexpected error", self.protocol, exc_info=error)

    def flush(self) -> None:
        sockets = self.unflushed
        self.unflushed = []
        for socket in sockets:
            socket.flush()


class WebSocket:
    """One client. A front end overrides `handshake`, `finish` and the `on_` methods."""

    __slots__ = (
        "_accepted", "_batch", "_batch_bytes", "_bytes_received", "_bytes_sent", "_ending", "_events",
        "_group", "_partial", "_paused", "_protocol", "_rate", "_raw", "_received_at", "_sent_at",
        "_unsent_bytes", "client", "closed", "heard", "is_blocked", "peer", "read_state",
    )  # fmt: skip

    accepts_binary: ClassVar[bool] = False  # read binary messages as UTF-8 text instead of closing

    def __init__(self, group: SocketGroup, raw: RawConnection, peer: Peer) -> None:
        self.peer = peer
        self.client: GatewayClient | None = None
        self.closed = False
        self.heard = True  # set by any input; a front end clears it to detect silence
        self.is_blocked = False  # the kernel has not taken all output; `on_drained` will follow
        self.read_state = True  # the handshake or a handler is running, so the transport keeps new input
        self._group = group
        self._raw = raw
        limits = group.core.config.limits
        self._rate = InputRate(limits) if limits_input(limits) else None
        self._accepted = False
        self._ending = ("", 0, "")  # `ended_by`, reason and text for `on_disconnect`
        self._protocol = WebSocketProtocol(
            group.maximum_message_size,
            group.size_setting,
            refused_type=None if self.accepts_binary else Binary,
        )
        self._events: list[bytes | Event] = []  # not yet handled, last first
        self._partial: bytes | bytearray = b""  # an unfinished message, counted in the budget
        self._paused = False  # input waits until the output has drained
        self._batch: list[bytes] = []
        self._batch_bytes = 0
        self._unsent_bytes = 0  # in the transport, counted in the budget
        self._received_at = 0.0  # last progress of the unfinished message
        self._sent_at = 0.0  # last progress of blocked output
        self._bytes_received = 0
        self._bytes_sent = 0

    # ---- for front ends to override

    async def handshake(self, request: Request) -> None:
        """Call `accept` and `authenticate`, in either order. Messages are handled after this returns."""
        raise NotImplementedError

    def on_message(self, text: str) -> Awaitable[None] | None:
        """Handle a message. Later messages wait for a returned awaitable."""
        raise NotImplementedError

    def on_drained(self) -> None:
        """Continue sending: the output is no longer blocked."""

    def on_stalled(self) -> None:
        """Close a connection that has read nothing for `limits.send_timeout`."""
        self.close(CloseCode.TRY_AGAIN_LATER, "the client is not reading (limits.send_timeout)")

    def on_kicked(self, error: MqttError) -> None:
        """Close the connection for `Broker.disconnect`."""
        self.close(CloseCode.POLICY_VIOLATION, str(error), error.reason)

    def on_stop(self) -> None:
        """Close the connection because the broker is stopping."""
        self.close(CloseCode.GOING_AWAY, "the broker is shutting down")

    def on_close(self) -> None:
        """Release the connection's state. Called once, even if the handshake failed."""

    async def finish(self) -> None:
        """Do the cleanup that has to wait. Called after `on_close`, when no handler is running."""

    # ---- opening

    async def open(self, request: Request, rest: bytes) -> None:
        """Run the handshake and start reading. *rest* followed the request head."""
        self._group.sockets.add(self)
        self._count(1)
        try:
            await self.handshake(request)
            if not self._accepted:
                raise HttpError(503, "The broker closed the connection.")
        except BaseException as error:
            self.close(CloseCode.INTERNAL_ERROR, "the handshake failed")
            self._stop_handling()
            if not (self._accepted and isinstance(error, MqttError | HttpError)):
                raise
            return
        self._stop_handling()
        if not self.closed:
            self._raw.attach(self)
            self.take(rest)
            if self._raw.has_unread():
                self.on_readable()

    def accept(self, request: Request, subprotocol: str | None = None) -> None:
        """Complete the upgrade."""
        if not self.closed:
            self._accepted = True
            self._raw.write(
                upgrade_response(accept_key(request.only("sec-websocket-key") or ""), subprotocol)
            )

    async def authenticate(
        self,
        connect: Connect,
        *,
        verified: bool = False,
        is_visitor: bool = False,
        rules: TopicRules | None = None,
    ) -> GatewayClient:
        """Apply the hooks and quotas, or raise MqttError. `Access.connect` explains the options."""
        group = self._group
        self.client = await group.core.access.connect(
            self.peer,
            connect,
            self.on_kicked,
            protocol=group.protocol,
            verified=verified,
            is_visitor=is_visitor,
            rules=rules,
        )
        return self.client

    def _count(self, step: int) -> None:
        core = self._group.core
        core.budget.reserve(step * (self._raw.cost + IDLE_BYTES))
        if core.config.capacity.maximum_connections_per_address:
            host = peer_host(self.peer)
            core.access.addresses[host] += step
            if not core.access.addresses[host]:
                del core.access.addresses[host]

    # ---- input

    def take(self, data: bytes) -> bytes:
        """Handle bytes from the transport, or return them if an earlier message is still being handled."""
        self.heard = True
        if self.read_state:
            return data
        self.read_state = True
        waiting = self._handle(data)
        if waiting is not None or self._events:
            self._group.spawn(self._read_in_task(waiting))
        elif self.closed:
            self._stop_handling()
        else:
            self.read_state = False
        return b""

    def on_readable(self) -> None:
        """Read what the transport has kept, which may be the end of the stream."""
        # A write can fail inside `take`, so decide only once the current callback has returned.
        asyncio.get_running_loop().call_soon(self._resume)

    def _resume(self) -> None:
        if self.read_state:
            return
        self.read_state = True
        if self._group.is_stopping:
            self.start_reading()
        else:
            self._group.departing.add(self)

    def start_reading(self) -> asyncio.Task[None]:
        return self._group.spawn(self._read_in_task(None))

    async def _read_in_task(self, waiting: Awaitable[None] | None) -> None:
        try:
            while True:
                if waiting is not None:
                    await waiting
                if self.closed or not (self._events or self._raw.has_unread()):
                    return
                await sleep(0)
                waiting = self._handle(b"" if self._events else await self._read())
        except asyncio.CancelledError:
            self.close(CloseCode.INTERNAL_ERROR, "internal error")
            raise
        except Exception:
            self._fail()
        finally:
            self._stop_handling()

    async def _read(self) -> bytes:
        try:
            data = await self._raw.read()
        except ConnectionError:
            data = b""
        if not data and not self.closed:
            self._end("network", ReasonCode.UNSPECIFIED_ERROR, "the connection was lost")
            self._raw.close()
        self.heard = True
        return data

    def _handle(self, data: bytes) -> Awaitable[None] | None:
        """Handle messages until one has to wait or the time slice ends."""
        if data and not self.closed:
            self._bytes_received += len(data)
            self._group.core.stats.bytes_received += len(data)
            if self.client is not None:
                self.client.active_at = self._group.core.clock()
            self._events = self._protocol.feed_text(data)
            self._events.reverse()
        events = self._events
        deadline = monotonic() + TIME_SLICE_SECONDS
        try:
            while events:
                if self.is_blocked and self.is_full:
                    return self._pause()
                event = events.pop()
                message = event if isinstance(event, bytes) else self._handle_event(event)
                if message is not None:
                    try:
                        text = message.decode()
                    except UnicodeDecodeError:
                        self.close(CloseCode.INVALID_PAYLOAD, "the message is not UTF-8")
                        break
                    if self._rate and (delay := self._rate.delay(monotonic(), 1, self._bytes_received)):
                        return self._handle_later(text, monotonic() + delay)
                    waiting = self.on_message(text)
                    if waiting is not None:
                        return waiting
                if events and monotonic() > deadline:
                    break
        except Exception:
            self._fail()
        return None

    async def _handle_later(self, text: str, due_at: float) -> None:
        """Hold a message that exceeds the rate limits. Short sleeps let a closed socket clean up promptly."""
        while not self.closed and (remaining := due_at - monotonic()) > 0:
            self.heard = True  # answers to pings are waiting behind this message
            await sleep(min(remaining, CLOSE_TIMEOUT_SECONDS))
        if not self.closed and (waiting := self.on_message(text)) is not None:
            await waiting

    async def _pause(self) -> None:
        self._paused = True
        await self._raw.drain()
        self._paused = False

    def _handle_event(self, event: Event) -> bytes | None:
        """Return the message that *event* completes, if any."""
        protocol = self._protocol
        if protocol.is_message(event):
            return event.data if event.end and not self._partial else self._add_fragment(event)
        if reply := protocol.receive_event(event):
            self.send(reply)
        match protocol.ending:
            case Close():
                self._end("client", ReasonCode.SUCCESS, "")
                self._raw.close()
            case Invalid(code, reason):
                self.close(code, reason)
        return None

    def _add_fragment(self, fragment: Text | Binary) -> bytes | None:
        core = self._group.core
        held = len(self._partial)
        size = len(fragment.data)
        if fragment.end:
            message = b"".join((self._partial, fragment.data))
            self._drop_partial()
            return message
        if not (core.budget.try_reserve(size) or core.budget.try_overdraw(size, held)):
            self.close(CloseCode.TRY_AGAIN_LATER, "memory limit reached (capacity.maximum_bytes)")
            return None
        if not held:
            self._partial = bytearray()
        self._partial += fragment.data
        if not held or (held + size) // PROGRESS_BYTES > held // PROGRESS_BYTES:
            self._received_at = core.clock()
            self._group.timed.add(self)
        return None

    def _drop_partial(self) -> None:
        self._group.core.budget.release(len(self._partial))
        self._partial = b""

    def _fail(self) -> None:
        log.exception("%s client %s: unexpected error", self._group.protocol, self.peer.address)
        self.close(CloseCode.INTERNAL_ERROR, "internal error")

    def _stop_handling(self) -> None:
        self.read_state = self.closed
        if self.closed:
            self._group.spawn(self._clean_up())

    # ---- output

    @property
    def is_full(self) -> bool:
        """Whether the output has reached `limits.maximum_outbound_bytes`, or is blocked while memory is low.

        It stays full while the input is paused, or other senders could keep the input paused for ever.
        """
        if not self.is_blocked or not self._update_unsent():
            return False
        core = self._group.core
        size = self._unsent_bytes + self._batch_bytes
        return (
            self._paused
            or size >= core.config.limits.maximum_outbound_bytes
            or not core.budget.allows(Action.SLOW_TRANSFER)
        )

    def send(self, frame: bytes) -> None:
        """Queue a reply. Replies are bounded because a client whose output is full is not read."""
        if not self._batch:
            if self.closed:
                return
            group = self._group
            if not group.unflushed:
                group.core.loop_iteration.at_end(group.flush)
            group.unflushed.append(self)
        self._batch.append(frame)
        self._batch_bytes += len(frame)
        if self._batch_bytes >= BATCH_BYTES:
            self.flush()

    def offer(self, frame: bytes) -> bool:
        """Queue a frame that the client did not ask for, or return False if there is no room."""
        if (self.is_blocked or len(frame) > SMALL_MESSAGE_BYTES) and not self._has_room(frame):
            return False
        self.send(frame)
        return True

    def write_now(self, frame: bytes) -> bool:
        """Like `offer`, but faster for a caller that batches frames itself."""
        if self._batch or self.is_blocked or self.closed or len(frame) > SMALL_MESSAGE_BYTES:
            return self.offer(frame)
        self._write(frame)
        return True

    def _has_room(self, frame: bytes) -> bool:
        return not self.is_full and self._group.core.budget.has_reserve(len(frame))

    def flush(self) -> None:
        """Pass the queued frames to the transport."""
        if self._batch:
            data = b"".join(self._batch)
            self._batch.clear()
            self._batch_bytes = 0
            if self.is_blocked:
                self._update_unsent()  # note any progress before the new bytes hide it
            self._write(data)

    def _write(self, data: bytes) -> None:
        group = self._group
        self._bytes_sent += len(data)
        group.core.stats.bytes_sent += len(data)
        self._raw.write(data)
        if self._raw.pending():
            self._update_unsent()
            if not self.is_blocked:
                self.is_blocked = True
                self._sent_at = group.core.clock()
                group.timed.add(self)
                group.spawn(self._wait_until_drained())

    def _update_unsent(self) -> int:
        core = self._group.core
        unsent = self._raw.pending()
        if unsent < self._unsent_bytes:
            self._sent_at = core.clock()
        core.budget.reserve(unsent - self._unsent_bytes)
        self._unsent_bytes = unsent
        return unsent

    async def _wait_until_drained(self) -> None:
        try:
            await self._raw.drain()
        finally:
            self.is_blocked = False
            self._group.core.budget.release(self._unsent_bytes)
            self._unsent_bytes = 0
        if not self.closed:
            self.on_drained()

    # ---- closing

    def check_deadlines(self, now: float) -> None:
        """Close the connection if its output or an unfinished message has stopped making progress."""
        limits = self._group.core.config.limits
        if self._paused:
            self._received_at = now
        if self.closed or not (self.is_blocked or self._partial):
            self._group.timed.discard(self)
        elif self.is_blocked and self._update_unsent() and now - self._sent_at >= limits.send_timeout:
            self.on_stalled()
        elif self._partial and now - self._received_at >= limits.partial_packet_timeout:
            self.close(CloseCode.POLICY_VIOLATION, "incomplete message (limits.partial_packet_timeout)")

    def close(self, code: int = CloseCode.NORMAL, reason: str = "", reason_code: int | None = None) -> None:
        """Send the queued frames and a Close frame. *reason_code* is for `on_disconnect`."""
        if self.closed:
            return
        if reason_code is None:
            reason_code = DISCONNECT_REASONS.get(code, ReasonCode.UNSPECIFIED_ERROR)
        if self._accepted:  # otherwise the listener sends an HTTP error
            self.send(self._protocol.send_close(code, reason))
            self.flush()
            finish_closing(self._raw, self._protocol, CLOSE_TIMEOUT_SECONDS)
            if code not in (CloseCode.NORMAL, CloseCode.GOING_AWAY):
                details = (self._group.protocol, self.peer.address, code, quote(reason))
                template = "closed %s client %s with %d: %s"
                self._group.log.log(logging.INFO, code, peer_host(self.peer), template, *details)
        self._end("server", reason_code, reason)

    def _end(self, ended_by: str, reason_code: int, text: str) -> None:
        self.flush()
        self.closed = True
        self._ending = (ended_by, reason_code, text)
        self._raw.attach(None)
        self._events.clear()
        self._drop_partial()
        self._group.sockets.discard(self)
        self._group.timed.discard(self)
        self._count(-1)
        if not self.read_state:
            self._stop_handling()
        self.on_close()

    async def _clean_up(self) -> None:
        try:
            try:
                await self.finish()
            finally:
                await self._report_disconnect()
            await self._raw.wait_closed()
        finally:
            self._raw.abort()

    async def _report_disconnect(self) -> None:
        if self.client is not None:
            info = self.client.info
            info.ended_by, reason_code, text = self._ending
            info.bytes_received = self._bytes_received
            info.bytes_sent = self._bytes_sent
            await self._group.core.access.disconnect(self.client, reason_code, text)


def peer_host(peer: Peer) -> str:
    return peer.address.rpartition(":")[0]

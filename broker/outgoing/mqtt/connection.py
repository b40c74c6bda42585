"""The asyncio shell of `ClientProtocol`: the socket, waiting for answers and messages, and Keep Alive."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from math import inf
from typing import Any, Final, cast

from broker.errors import ReasonCode
from broker.outgoing.mqtt.decoder import InvalidPublish
from broker.outgoing.mqtt.errors import ConnectionEnded
from broker.outgoing.mqtt.protocol import FIRST_FAILURE_CODE as FIRST_FAILURE_CODE
from broker.outgoing.mqtt.protocol import Acknowledgement as Acknowledgement
from broker.outgoing.mqtt.protocol import Answer, ClientProtocol, Event, ServerLimits
from broker.packet.codec import fit
from broker.packet.enums import Version
from broker.packet.packets import (
    NO_PROPERTIES,
    Connack,
    Connect,
    Disconnect,
    Packet,
    Pingreq,
    Pingresp,
    Properties,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    SubscribeRequest,
    Unsuback,
    Unsubscribe,
)
from broker.packet.reader import MAXIMUM_PACKET_SIZE
from broker.runtime.futures import fail, resolve
from broker.runtime.system import read_send_progress
from broker.transport.frames import Opcode
from broker.transport.websocket_protocol import WebSocketProtocol

MAX_INBOX_BYTES: Final = 4 << 20  # reading pauses while more than this waits for `receive`
READ_BYTES: Final = 64 << 10
MESSAGE_OVERHEAD_BYTES: Final = 300
MAX_RECEIVED_BATCH: Final = 200
CLOSE_TIMEOUT_SECONDS: Final = 1.0

Incoming = Publish | InvalidPublish


class OutgoingConnection(asyncio.BufferedProtocol):
    """A connection from `connect`. Once it has ended, its coroutines raise ConnectionEnded.

    `publish` suits a caller without session state. One that resumes QoS flows after a reconnection sends its
    own packets with `write`, takes the answers in `on_acknowledgements`, and keeps `request_ids` clear of
    its Packet Identifiers.

    Attributes:
        connack: The server's CONNACK.
        limits: The limits that it announces.
        ended: A future whose result is the ConnectionEnded. Wait for it with `wait_ended`.
        on_acknowledgements: Receives the acknowledgements in one read that `publish` does not wait for.
        on_release: Receives the identifier in each PUBREL, and must `send` the PUBCOMP. The default does so.
        on_writable: Called when a socket that was full takes more.
    """

    def __init__(
        self,
        packet: Connect,
        strict: bool,
        websocket: WebSocketProtocol | None = None,
        maximum_bytes: int = MAXIMUM_PACKET_SIZE,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.version = packet.version
        self.connack = Connack()
        self.limits = ServerLimits()
        self.ended: asyncio.Future[ConnectionEnded] = self._loop.create_future()
        self.on_acknowledgements: Callable[[list[Acknowledgement]], None] = lambda packets: None
        self.on_release: Callable[[int], None] = lambda packet_id: self.send(Pubcomp(packet_id))
        self.on_writable: Callable[[], None] = lambda: None
        self.owner: object = None  # kept alive, because it would close the socket when it is collected

        self._protocol = ClientProtocol(packet, strict, self.write, maximum_bytes)
        self._read_buffer = memoryview(bytearray(READ_BYTES))  # asyncio would allocate one for each read
        self._websocket = websocket
        self._transport: asyncio.Transport | None = None
        self._accepted: asyncio.Future[None] = self._loop.create_future()
        self._socket_closed: asyncio.Future[None] = self._loop.create_future()
        self._early_events: list[Event] | None = None  # see `_dispatch`
        self._output: list[bytes] = []
        self._is_writable = asyncio.Event()
        self._is_writable.set()
        self._send_quota = asyncio.Semaphore(0)  # set at CONNACK
        self._pings: deque[asyncio.Future[None] | None] = deque()
        self._inbox: deque[tuple[Incoming, int]] = deque()  # each packet with its size
        self._inbox_bytes = 0
        self._has_messages = asyncio.Event()
        self._is_reading_paused = False
        self._timer: asyncio.TimerHandle | None = None
        self._has_heard = True  # since the last check of Keep Alive
        self._unsent_bytes = 0  # at that check
        self._acknowledged_bytes = inf  # by TCP at that check, if the kernel had more to send

    @property
    def request_ids(self) -> range:
        """The Packet Identifiers of `publish`, `subscribe` and `unsubscribe`."""
        return self._protocol.request_ids

    @request_ids.setter
    def request_ids(self, packet_ids: range) -> None:
        self._protocol.request_ids = packet_ids

    # ---- requests

    async def publish(self, packet: Publish) -> Acknowledgement | None:
        """Send *packet* with a new identifier, within the server's Receive Maximum.

        Return the last acknowledgement, whose Reason Code may be a refusal, or None at QoS 0. Raise
        PacketTooLarge above the server's limit, and ValueError for a packet that must not be sent.
        """
        await self.drain()
        if not packet.qos:
            self.send(packet)
            return None
        await self._send_quota.acquire()
        try:
            copy = Publish(
                packet.topic_name, packet.payload, packet.qos, packet.retain, properties=packet.properties
            )
            answer = self._request(copy)
        except BaseException:
            self._send_quota.release()
            raise
        return cast(Acknowledgement, await answer)

    async def subscribe(
        self, requests: Iterable[SubscribeRequest], properties: Properties = NO_PROPERTIES
    ) -> Suback:
        """Send SUBSCRIBE and return the SUBACK, whose Reason Codes may be refusals.

        No request exceeds the server's Maximum QoS, because AWS IoT Core does not answer one for QoS 2.
        """
        limited = [replace(each, qos=min(each.qos, self.limits.maximum_qos)) for each in requests]
        return cast(Suback, await self._request(Subscribe(0, limited, properties)))

    async def unsubscribe(
        self, topic_filters: Iterable[str], properties: Properties = NO_PROPERTIES
    ) -> Unsuback:
        """Send UNSUBSCRIBE and return the UNSUBACK."""
        return cast(Unsuback, await self._request(Unsubscribe(0, list(topic_filters), properties)))

    def ping(self) -> asyncio.Future[None]:
        """Send PINGREQ. The future succeeds when the server has answered it, and fails if it cannot."""
        answer: asyncio.Future[None] = self._loop.create_future()
        if self.ended.done():
            fail(answer, self.ended.result())
        else:
            self._pings.append(answer)
            self.send(Pingreq())
        return answer

    def _request(self, packet: Publish | Subscribe | Unsubscribe) -> asyncio.Future[Any]:
        self._check_open()
        answer = self._loop.create_future()
        self._protocol.request(packet, answer)
        return answer

    # ---- incoming messages

    async def receive(self) -> list[Incoming]:
        """Wait for messages. Those that are unread when the connection ends are discarded."""
        while not self._inbox:
            self._check_open()
            self._has_messages.clear()
            await self._has_messages.wait()
        packets = []
        for _ in range(min(len(self._inbox), MAX_RECEIVED_BATCH)):
            packet, size = self._inbox.popleft()
            self._inbox_bytes -= size
            packets.append(packet)
        if self._is_reading_paused and self._inbox_bytes <= MAX_INBOX_BYTES and self._transport is not None:
            self._is_reading_paused = False
            self._has_heard = True
            self._transport.resume_reading()
        return packets

    def acknowledge(
        self, packet: Incoming, reason_code: int = 0, properties: Properties = NO_PROPERTIES
    ) -> None:
        """Send PUBACK or PUBREC, or nothing at QoS 0. Properties that the server has no room for are omitted.

        Raise ValueError for a Reason Code or property that these packets cannot have.
        """
        if packet.qos:
            answer = (Puback if packet.qos == 1 else Pubrec)(packet.packet_id, reason_code, properties)
            self.write(fit(answer, self.version, self.limits.maximum_packet_size) or b"")

    # ---- writing

    def send(self, packet: Packet) -> None:
        """Encode and write *packet*. Raise PacketTooLarge or ValueError."""
        self._protocol.send(packet)

    def write(self, data: bytes) -> None:
        """Queue encoded packets for the next `flush`, which is scheduled. Do nothing after the end."""
        if not self._output:
            self._loop.call_soon(self.flush)
        self._output.append(data)

    def flush(self, data: bytes = b"") -> None:
        """Write the queued packets now, followed by *data*."""
        if self._output:
            data = b"".join((*self._output, data))
            self._output.clear()
        if data and self._transport is not None and not (self.ended.done() or self._transport.is_closing()):
            if self._websocket is not None:
                data = self._websocket.send_frame(Opcode.BINARY, data)
            self._transport.write(data)

    @property
    def is_writable(self) -> bool:
        """False while the socket is full."""
        return self._is_writable.is_set()

    async def drain(self) -> None:
        """Wait until the socket takes more."""
        await self._is_writable.wait()
        self._check_open()

    # ---- beginning and ending

    async def wait_accepted(self) -> None:
        """Wait for CONNACK. Raise ConnectRefused or ConnectionEnded."""
        await self._accepted

    async def wait_ended(self) -> ConnectionEnded:
        """Wait until the connection has ended, and return the cause."""
        return await asyncio.shield(self.ended)

    async def close(self, *, send_will: bool = False) -> None:
        """Send what is queued and disconnect. This takes at most a second, and may be repeated."""
        transport = self._transport
        if transport is None:
            return
        if not self.ended.done():
            if not send_will:
                self.send(Disconnect())
            elif self.version is Version.MQTT_5:
                self.send(Disconnect(ReasonCode.DISCONNECT_WITH_WILL_MESSAGE))
            self.flush()
            if self._websocket is not None:
                transport.write(self._websocket.send_close())
            self._end(ConnectionEnded("the client closed the connection", by_server=False))
            # Closing a socket with unread data resets it, and the server may then miss the last packets.
            transport.resume_reading()
            if transport.can_write_eof():
                with suppress(OSError):
                    transport.write_eof()
            else:
                transport.close()
        try:
            await asyncio.wait([self._socket_closed], timeout=CLOSE_TIMEOUT_SECONDS)
        finally:
            self.abort()

    def abort(self, text: str = "the client closed the connection") -> None:
        """End the connection at once, without DISCONNECT. *text* becomes the message of ConnectionEnded."""
        self._fail(ConnectionEnded(text, by_server=False))

    def _fail(self, error: ConnectionEnded) -> None:
        self._end(error)
        if self._transport is not None:
            self._transport.abort()

    def _end(self, error: ConnectionEnded) -> None:
        if self.ended.done():
            return
        self.ended.set_result(error)
        for waiter in (self._accepted, *self._protocol.waiters.values(), *self._pings):
            if waiter is not None:
                fail(waiter, error)
        if self._timer is not None:
            self._timer.cancel()
        self._inbox.clear()
        self._has_messages.set()
        self._is_writable.set()
        self._send_quota.release()  # each waiter fails, and releases it for the next

    def _check_open(self) -> None:
        if self.ended.done():
            raise self.ended.result()

    def _check_keep_alive(self) -> None:
        """Ping once in each period, and give up after a period without any sign of the server."""
        assert self._transport is not None
        unsent_bytes = self._transport.get_write_buffer_size()
        acknowledged_bytes, kernel_bytes = read_send_progress(self._transport.get_extra_info("socket"))
        # On a slow link, the ping waits behind data. Without such data, TCP's acknowledgements prove
        # nothing, because the kernel of a frozen server sends them too.
        is_advancing = unsent_bytes < self._unsent_bytes or acknowledged_bytes > self._acknowledged_bytes
        if not (self._has_heard or self._is_reading_paused or is_advancing):
            self.abort(f"the server has not answered for {self._protocol.keep_alive} s (Keep Alive)")
            return
        self._has_heard = False
        self._unsent_bytes = unsent_bytes
        self._acknowledged_bytes = acknowledged_bytes if kernel_bytes else inf
        self._pings.append(None)
        self.send(Pingreq())
        self._timer = self._loop.call_later(self._protocol.keep_alive, self._check_keep_alive)

    # ---- called by the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.flush(self._protocol.connect_packet)

    def connection_lost(self, exc: Exception | None) -> None:
        self._end(ConnectionEnded("the server closed the connection" if exc is None else str(exc)))
        self._transport = None
        resolve(self._socket_closed)

    def pause_writing(self) -> None:
        if not self.ended.done():
            self._is_writable.clear()

    def resume_writing(self) -> None:
        self._is_writable.set()
        self._loop.call_soon(self.on_writable)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        if self.ended.done():
            return
        data = bytes(self._read_buffer[:nbytes])
        self._has_heard = True
        websocket = self._websocket
        if websocket is not None:
            data = self._unwrap(websocket, data)
        self._dispatch(self._protocol.receive(data))
        if websocket is not None and websocket.ending is not None:
            ending = websocket.ending
            self._fail(ConnectionEnded(f"the WebSocket closed with {ending.code} {ending.reason!r}"))

    def _unwrap(self, websocket: WebSocketProtocol, data: bytes) -> bytes:
        assert self._transport is not None
        pieces = []
        for event in websocket.feed(data):
            if websocket.is_message(event):
                pieces.append(event.data)
            else:
                self._transport.write(websocket.receive_event(event))
        return b"".join(pieces)

    def _dispatch(self, events: list[Event]) -> None:
        if events and isinstance(events[0], Connack):
            del events[0]
            self._handle_connack()
            # The caller of `connect` resumes first, so that it can set its callbacks.
            self._early_events = []
            self._loop.call_soon(self._dispatch_early)
        if self._early_events is not None:
            self._early_events += events
            return
        acknowledgements: list[Acknowledgement] = []
        for event in events:
            if isinstance(event, (Puback, Pubrec, Pubcomp)):
                acknowledgements.append(event)
            elif isinstance(event, Answer):
                if isinstance(event.packet, (Puback, Pubrec, Pubcomp)):
                    self._send_quota.release()
                resolve(event.waiter, event.packet)
            elif not self.ended.done():
                self._handle(event)
        if acknowledgements:
            self.on_acknowledgements(acknowledgements)
        if self._protocol.ending is not None:
            self._fail(self._protocol.ending)

    def _dispatch_early(self) -> None:
        events = self._early_events
        self._early_events = None
        self._dispatch(events or [])

    def _handle(self, packet: Packet | InvalidPublish) -> None:
        if isinstance(packet, (Publish, InvalidPublish)):
            self._add_to_inbox(packet)
        elif isinstance(packet, Pubrel):
            self.on_release(packet.packet_id)
        elif isinstance(packet, Pingresp):
            resolve(self._pings.popleft() if self._pings else None)

    def _handle_connack(self) -> None:
        self.connack = self._protocol.connack
        self.limits = self._protocol.limits
        self._send_quota = asyncio.Semaphore(self.limits.receive_maximum)
        if self._protocol.keep_alive:
            self._timer = self._loop.call_later(self._protocol.keep_alive, self._check_keep_alive)
        resolve(self._accepted)

    def _add_to_inbox(self, packet: Incoming) -> None:
        size = len(packet.topic_name) + MESSAGE_OVERHEAD_BYTES
        if isinstance(packet, Publish):
            size += len(packet.payload) + (0 if packet.block is None else len(packet.block.wire))
        self._inbox.append((packet, size))
        self._inbox_bytes += size
        self._has_messages.set()
        if self._inbox_bytes > MAX_INBOX_BYTES and self._transport is not None:
            self._is_reading_paused = True
            self._transport.pause_reading()

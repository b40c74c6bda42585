"""One connection to an MQTT server: requests and their answers, incoming messages and Keep Alive."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple, cast

from broker.errors import MqttError, PacketTooLarge, ProtocolError, ReasonCode
from broker.futures import fail, resolve
from broker.mqtt_client.decoder import Decoder, InvalidPublish
from broker.mqtt_client.errors import ConnectionEnded, ConnectRefused, describe_reason
from broker.packet.codec import encode, fit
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
from broker.packet.raw import MAX_PACKET_ID
from broker.packet.reader import MAXIMUM_PACKET_SIZE
from broker.transport.frames import Opcode
from broker.transport.websocket_protocol import WebSocketProtocol

MAX_INBOX_BYTES: Final = 4 << 20  # reading pauses while more than this waits for `receive`
READ_BYTES: Final = 64 << 10
MESSAGE_OVERHEAD_BYTES: Final = 300
MAX_RECEIVED_BATCH: Final = 200
CLOSE_TIMEOUT_SECONDS: Final = 1.0
FIRST_FAILURE_CODE: Final = 0x80
REASON_BY_RETURN_CODE: Final = {
    1: ReasonCode.UNSUPPORTED_PROTOCOL_VERSION,
    2: ReasonCode.CLIENT_IDENTIFIER_NOT_VALID,
    3: ReasonCode.SERVER_UNAVAILABLE,
    4: ReasonCode.BAD_USER_NAME_OR_PASSWORD,
    5: ReasonCode.NOT_AUTHORIZED,
}

Acknowledgement = Puback | Pubrec | Pubcomp
Incoming = Publish | InvalidPublish


class ServerLimits(NamedTuple):
    """The limits in CONNACK. An MQTT 3 server announces none."""

    receive_maximum: int = 65535
    maximum_packet_size: int = MAXIMUM_PACKET_SIZE
    maximum_qos: int = 2
    retain_available: bool = True


class OutgoingConnection(asyncio.BufferedProtocol):
    """A connection from `connect`. Once it has ended, its coroutines raise ConnectionEnded.

    `publish` suits a caller without session state. One that resumes QoS flows after a reconnection sends its
    own packets with `write`, takes the answers in `on_acknowledgements`, and keeps `request_ids` clear of
    its Packet Identifiers.

    Attributes:
        connack: The server's CONNACK.
        limits: The limits that it announces.
        ended: A future whose result is the ConnectionEnded. Wait for it with `wait_ended`.
        request_ids: The Packet Identifiers of `publish`, `subscribe` and `unsubscribe`.
        on_acknowledgements: Receives the acknowledgements in one read that `publish` does not wait for.
        on_release: Receives the identifier in each PUBREL, and must `send` the PUBCOMP. The default does so.
        on_writable: Called when a socket that was full takes more.
    """

    def __init__(self, packet: Connect, strict: bool, websocket: WebSocketProtocol | None = None) -> None:
        self._loop = asyncio.get_running_loop()
        self.version = packet.version
        self.connack = Connack()
        self.limits = ServerLimits()
        self.ended: asyncio.Future[ConnectionEnded] = self._loop.create_future()
        self.request_ids = range(1, MAX_PACKET_ID + 1)
        self.on_acknowledgements: Callable[[list[Acknowledgement]], None] = lambda packets: None
        self.on_release: Callable[[int], None] = lambda packet_id: self.send(Pubcomp(packet_id))
        self.on_writable: Callable[[], None] = lambda: None
        self.owner: object = None  # kept alive, because it would close the socket when it is collected

        self._connect_packet = encode(packet, packet.version)
        self._keep_alive = packet.keep_alive
        self._decoder = Decoder(packet.version, strict)
        self._read_buffer = memoryview(bytearray(READ_BYTES))  # asyncio would allocate one for each read
        self._websocket = websocket
        self._transport: asyncio.Transport | None = None
        self._accepted: asyncio.Future[None] = self._loop.create_future()
        self._socket_closed: asyncio.Future[None] = self._loop.create_future()
        self._early_packets: list[Packet | InvalidPublish] | None = None  # see `_dispatch`
        self._output: list[bytes] = []
        self._is_writable = asyncio.Event()
        self._is_writable.set()
        self._requests: dict[int, asyncio.Future[Any]] = {}  # by Packet Identifier
        self._request_count = 0
        self._publishing_ids: set[int] = set()
        self._send_quota = asyncio.Semaphore(0)  # set at CONNACK
        self._pings: deque[asyncio.Future[None] | None] = deque()
        self._inbox: deque[tuple[Incoming, int]] = deque()  # each packet with its size
        self._inbox_bytes = 0
        self._has_messages = asyncio.Event()
        self._is_reading_paused = False
        self._timer: asyncio.TimerHandle | None = None
        self._has_heard = True  # since the last check of Keep Alive
        self._unsent_bytes = 0  # at that check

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
            packet_id = self._new_request_id()
            numbered = Publish(
                packet.topic_name, packet.payload, packet.qos, packet.retain, properties=packet.properties
            )
            numbered.packet_id = packet_id
            answer = self._request(packet_id, numbered)
        except BaseException:
            self._send_quota.release()
            raise
        self._publishing_ids.add(packet_id)
        return cast(Acknowledgement, await answer)

    async def subscribe(
        self, requests: Iterable[SubscribeRequest], properties: Properties = NO_PROPERTIES
    ) -> Suback:
        """Send SUBSCRIBE and return the SUBACK, whose Reason Codes may be refusals."""
        packet_id = self._new_request_id()
        return cast(Suback, await self._request(packet_id, Subscribe(packet_id, list(requests), properties)))

    async def unsubscribe(
        self, topic_filters: Iterable[str], properties: Properties = NO_PROPERTIES
    ) -> Unsuback:
        """Send UNSUBSCRIBE and return the UNSUBACK."""
        packet_id = self._new_request_id()
        packet = Unsubscribe(packet_id, list(topic_filters), properties)
        return cast(Unsuback, await self._request(packet_id, packet))

    def ping(self) -> asyncio.Future[None]:
        """Send PINGREQ. The future succeeds when the server has answered it, and fails if it cannot."""
        answer: asyncio.Future[None] = self._loop.create_future()
        if self.ended.done():
            fail(answer, self.ended.result())
        else:
            self._pings.append(answer)
            self.send(Pingreq())
        return answer

    def _new_request_id(self) -> int:
        for _ in self.request_ids:
            packet_id = self.request_ids[self._request_count % len(self.request_ids)]
            self._request_count += 1
            if packet_id not in self._requests:
                return packet_id
        raise ValueError(f"all {len(self.request_ids)} packet identifiers are in use")

    def _request(self, packet_id: int, packet: Packet) -> asyncio.Future[Any]:
        self._check_open()
        self.send(packet)
        answer = self._requests[packet_id] = self._loop.create_future()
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
        data = encode(packet, self.version)
        limit = self.limits.maximum_packet_size
        if len(data) > limit:
            raise PacketTooLarge(f"the packet has {len(data)} bytes, but the server accepts only {limit}")
        self.write(data)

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
        for waiter in (self._accepted, *self._requests.values(), *self._pings):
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
        is_alive = self._has_heard or self._is_reading_paused or unsent_bytes < self._unsent_bytes
        if not is_alive:
            self.abort(f"the server has not answered for {self._keep_alive} s (Keep Alive)")
            return
        self._has_heard = False
        self._unsent_bytes = unsent_bytes
        self._pings.append(None)
        self.send(Pingreq())
        self._timer = self._loop.call_later(self._keep_alive, self._check_keep_alive)

    # ---- called by the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.flush(self._connect_packet)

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
        packets: list[Packet | InvalidPublish] = []
        try:
            try:
                self._decoder.feed(data, packets)
            finally:
                self._dispatch(packets)
        except MqttError as error:
            self._reject(error)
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

    def _dispatch(self, packets: list[Packet | InvalidPublish]) -> None:
        if packets and not self._accepted.done():
            self._handle_connack(packets.pop(0))
            # The caller of `connect` resumes first, so that it can set its callbacks.
            self._early_packets = []
            self._loop.call_soon(self._dispatch_early)
        if self._early_packets is not None:
            self._early_packets += packets
            return
        acknowledgements: list[Acknowledgement] = []
        disconnect = None
        for packet in packets:
            if isinstance(packet, (Puback, Pubrec, Pubcomp)):
                if packet.packet_id in self._publishing_ids:
                    self._continue_publish(packet)
                else:
                    acknowledgements.append(packet)
            elif isinstance(packet, Disconnect):
                disconnect = packet
                break
            elif not self.ended.done():
                self._handle(packet)
        if acknowledgements:
            self.on_acknowledgements(acknowledgements)
        if disconnect is not None:
            code = disconnect.reason_code
            text = f"the server disconnected: {describe_reason(code, disconnect.properties)}"
            self._fail(ConnectionEnded(text, code, disconnect.properties))

    def _dispatch_early(self) -> None:
        packets = self._early_packets
        self._early_packets = None
        try:
            self._dispatch(packets or [])
        except MqttError as error:
            self._reject(error)

    def _reject(self, error: MqttError) -> None:
        self.abort(f"the server sent an invalid MQTT packet: {error}")

    def _handle(self, packet: Packet | InvalidPublish) -> None:
        if isinstance(packet, (Publish, InvalidPublish)):
            self._add_to_inbox(packet)
        elif isinstance(packet, Pubrel):
            self.on_release(packet.packet_id)
        elif isinstance(packet, (Suback, Unsuback)) and packet.packet_id not in self._publishing_ids:
            resolve(self._requests.pop(packet.packet_id, None), packet)
        elif isinstance(packet, Pingresp):
            resolve(self._pings.popleft() if self._pings else None)
        else:
            raise ProtocolError(f"unexpected {type(packet).__name__.upper()}")

    def _handle_connack(self, packet: Packet | InvalidPublish) -> None:
        if not isinstance(packet, Connack | Disconnect):
            raise ProtocolError("the first packet is not CONNACK")
        properties = packet.properties
        if packet.reason_code or isinstance(packet, Disconnect):
            code = REASON_BY_RETURN_CODE.get(packet.reason_code, packet.reason_code)
            text = f"the server refused the connection: {describe_reason(code, properties)}"
            self._fail(ConnectRefused(text, code, properties))
            return
        self.connack = packet
        limits = ServerLimits(*(properties.get(*item) for item in ServerLimits()._asdict().items()))
        self.limits = limits._replace(retain_available=bool(limits.retain_available))
        self._send_quota = asyncio.Semaphore(self.limits.receive_maximum)
        self._keep_alive = properties.get("server_keep_alive") or self._keep_alive
        if self._keep_alive:
            self._timer = self._loop.call_later(self._keep_alive, self._check_keep_alive)
        self._accepted.set_result(None)

    def _continue_publish(self, packet: Acknowledgement) -> None:
        if isinstance(packet, Pubrec) and packet.reason_code < FIRST_FAILURE_CODE:
            self.send(Pubrel(packet.packet_id))
            return
        self._publishing_ids.remove(packet.packet_id)
        self._send_quota.release()
        resolve(self._requests.pop(packet.packet_id), packet)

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

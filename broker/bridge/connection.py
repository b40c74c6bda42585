"""One connection to a remote broker: paho-mqtt in a thread, behind an asyncio interface.

Only the thread touches the client. It runs its own selector, because paho's loop uses `select`, which
fails once the broker has about 1,000 connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import selectors
import socket
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from broker.bridge.client import BridgeClient
from broker.bridge.context import BridgeContext
from broker.config.bridge import RemoteAddress
from broker.futures import resolve
from broker.packet.message import Message
from broker.packet.reader import MAXIMUM_PACKET_SIZE

TICK_SECONDS = 0.5
MAX_UNPROCESSED_BYTES = 4 << 20  # reading pauses above this
MESSAGE_OVERHEAD_BYTES = 500
MAX_RECEIVED_BATCH = 200
MAX_EVENTS_PER_WAKE = 100


class RemoteSession(NamedTuple):
    """The contents of CONNACK."""

    is_present: bool
    receive_maximum: int
    maximum_packet_size: int
    maximum_qos: int
    retain_available: bool


class Received(NamedTuple):
    packet_id: int
    message: Message  # without properties
    property_block: bytes  # not validated yet

    @property
    def size(self) -> int:
        return self.message.size + len(self.property_block) + MESSAGE_OVERHEAD_BYTES


class Connection:
    """Waits do not fail when the connection ends. Run `watch` beside them, and cancel them when it raises."""

    def __init__(self, context: BridgeContext, address: RemoteAddress) -> None:
        self._has_will = bool(context.settings.state_topic)
        self._loop = asyncio.get_running_loop()
        self.session: asyncio.Future[RemoteSession] = self._loop.create_future()
        self._ended: asyncio.Future[str] = self._loop.create_future()
        self._inbox: asyncio.Queue[Received] = asyncio.Queue()
        self._commands: deque[Callable[[], object]] = deque()
        self._is_closing = False
        self._is_wake_scheduled = False

        # The rest belongs to the thread.
        self._events: list[Callable[[], object]] = []  # to run in the event loop
        self._answers: dict[int, asyncio.Future[Any]] = {}  # by message ID
        self._unprocessed_bytes = 0
        self._failure = ""
        self._client = client = BridgeClient(context, address)
        client.on_connect = self._on_connect
        client.on_disconnect = self._on_disconnect
        client.on_message = self._on_message
        client.on_publish = client.on_subscribe = client.on_unsubscribe = self._on_answer
        client.on_socket_register_write = lambda *_: None  # makes paho leave all writing to `loop_write`

        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_writer.setblocking(False)
        threading.Thread(target=self._run, name=f"bridge {context.settings.name}", daemon=True).start()

    # ---- in the event loop

    async def watch(self) -> None:
        """Raise ConnectionError when the connection ends."""
        raise ConnectionError(await asyncio.shield(self._ended))

    def publish(self, message: Message) -> asyncio.Future[Any]:
        """The result is paho's Reason Code of the PUBACK. QoS 0 succeeds when the packet is written."""
        return self._request(partial(self._client.send, message))

    def subscribe(self, topic_filter: str, qos: int, is_known: bool) -> asyncio.Future[Any]:
        """The result is a list of one Reason Code."""
        return self._request(partial(self._client.add_subscription, topic_filter, qos, is_known))

    def unsubscribe(self, topic_filter: str) -> asyncio.Future[Any]:
        return self._request(lambda: self._client.unsubscribe(topic_filter)[1])

    async def receive(self) -> list[Received]:
        """Wait for messages. Pass each to `acknowledge` in order, whatever its QoS."""
        batch = [await self._inbox.get()]
        while len(batch) < MAX_RECEIVED_BATCH and not self._inbox.empty():
            batch.append(self._inbox.get_nowait())
        return batch

    def acknowledge(self, received: Received) -> None:
        self._submit(partial(self._acknowledge, received))

    async def close(self) -> None:
        """End the thread. One that is still connecting ends later, without sending CONNECT."""
        self._is_closing = True
        self._wake()
        self._wake_writer.close()
        await asyncio.wait([self._ended], timeout=TICK_SECONDS)

    def _request(self, send: Callable[[], Any]) -> asyncio.Future[Any]:
        answer = self._loop.create_future()
        self._submit(lambda: self._answers.update({send(): answer}))
        return answer

    def _submit(self, command: Callable[[], object]) -> None:
        self._commands.append(command)
        if not self._is_wake_scheduled:
            self._is_wake_scheduled = True
            self._loop.call_soon(self._wake)

    def _wake(self) -> None:
        self._is_wake_scheduled = False
        with contextlib.suppress(OSError):  # the thread has ended, or has enough wake-ups waiting
            self._wake_writer.send(b"\0")

    # ---- in the thread

    def _run(self) -> None:
        try:
            self._client.open_socket()
            if not self._is_closing:
                self._serve()
        except Exception as error:  # paho raises many types for a peer's bad packets
            self._failure = self._failure or str(error) or repr(error)
        finally:
            if (stream := self._client.socket()) is not None:
                stream.close()
            self._wake_reader.close()
            self._events.append(partial(resolve, self._ended, self._failure))
            self._flush_events()

    def _serve(self) -> None:
        client = self._client
        stream: Any = client.socket()
        raw = socket.socket(fileno=stream.fileno())  # paho's WebSocket has no setsockopt
        try:
            raw.setblocking(False)
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        finally:
            raw.detach()
        with getattr(selectors, "PollSelector", selectors.SelectSelector)() as selector:
            selector.register(self._wake_reader, selectors.EVENT_READ)
            while not self._is_closing:
                self._write()
                if self._wait_readable(selector, stream):
                    client.check(client.loop_read())
                client.check(client.loop_misc())
        self._write()
        if not self._has_will:
            client.disconnect()
            client.loop_write()

    def _write(self) -> None:
        while self._commands:
            self._commands.popleft()()
        if self._client.want_write():
            self._client.check(self._client.loop_write())

    def _wait_readable(self, selector: selectors.BaseSelector, stream: Any) -> bool:
        if len(self._events) >= MAX_EVENTS_PER_WAKE:
            self._flush_events()
        wanted = selectors.EVENT_WRITE if self._client.want_write() else 0
        if self._unprocessed_bytes < MAX_UNPROCESSED_BYTES:
            if hasattr(stream, "pending") and stream.pending():  # already decrypted
                return True
            wanted |= selectors.EVENT_READ
        if wanted:
            selector.register(stream, wanted)
        ready = selector.select(0)
        if not ready:
            self._flush_events()
            ready = selector.select(TICK_SECONDS)
        if wanted:
            selector.unregister(stream)
        if any(key.fileobj is self._wake_reader for key, _ in ready):
            self._wake_reader.recv(4096)
        return any(key.fileobj is stream and events & selectors.EVENT_READ for key, events in ready)

    def _flush_events(self) -> None:
        events, self._events = self._events, []
        if events:
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(_call_all, events)

    def _acknowledge(self, received: Received) -> None:
        self._unprocessed_bytes -= received.size
        self._client.ack(received.packet_id, received.message.qos)

    def _on_connect(self, client: object, userdata: object, flags: Any, reason: Any, properties: Any) -> None:
        if reason.is_failure:
            self._failure = f"the remote broker answered: {reason}"
            return
        self._client.apply_server_keep_alive(properties)
        session = RemoteSession(
            flags.session_present,
            getattr(properties, "ReceiveMaximum", 65535),
            getattr(properties, "MaximumPacketSize", MAXIMUM_PACKET_SIZE),
            getattr(properties, "MaximumQoS", 2),
            bool(getattr(properties, "RetainAvailable", True)),
        )
        self._events.append(partial(resolve, self.session, session))

    def _on_disconnect(self, client: object, userdata: object, flags: Any, reason: Any, _: Any) -> None:
        if flags.is_disconnect_packet_from_server:
            self._failure = f"the remote broker disconnected: {reason}"
        elif reason == "Keep alive timeout":
            self._failure = "no answer in time (bridges.keep_alive)"

    def _on_answer(self, client: object, userdata: object, message_id: int, reason: Any, _: Any) -> None:
        if (answer := self._answers.pop(message_id, None)) is not None:
            self._events.append(partial(resolve, answer, reason))

    def _on_message(self, client: object, userdata: object, packet: Any) -> None:
        message = Message(packet.topic, bytes(packet.payload), packet.qos, bool(packet.retain))
        received = Received(packet.mid, message, self._client.property_blocks.pop(packet.mid, b""))
        self._unprocessed_bytes += received.size
        self._events.append(partial(self._inbox.put_nowait, received))


def _call_all(callbacks: list[Callable[[], object]]) -> None:
    for callback in callbacks:
        callback()

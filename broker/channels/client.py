"""An asyncio client for the channel protocol."""

from __future__ import annotations

import asyncio
import json
from collections import deque
from collections.abc import AsyncIterator
from itertools import count
from ssl import SSLContext
from typing import Any, Generic, Self, TypeVar

from broker.errors import BrokerError
from broker.outgoing.websocket import ClientSocket
from broker.runtime.futures import start_task
from broker.web.json_text import check_depth, dump, split_object, string_value

MAX_UNACCEPTED_CHANNELS = 10_000
MESSAGE_OVERHEAD_BYTES = 64
CLOSE_TIMEOUT_SECONDS = 2.0

T = TypeVar("T")
Fields = dict[str, str]

# asyncio refers only weakly to a task that reads a stream, so it could be collected while connected.
_readers: set[asyncio.Task[None]] = set()


class ChannelError(BrokerError):
    """A request failed or the connection ended. For a failure reply, the text is the broker's `error`."""


class _Inbox(Generic[T]):
    """A queue whose iteration ends when it is closed and empty."""

    def __init__(self) -> None:
        self.items: deque[T] = deque()
        self.closed = False
        self._error = ""
        self._changed = asyncio.Event()

    def put(self, item: T) -> None:
        self.items.append(item)
        self._changed.set()

    def close(self, error: str = "") -> None:
        self.closed = True
        self._error = error
        self._changed.set()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        while not self.items:
            if self.closed:
                raise ChannelError(self._error) if self._error else StopAsyncIteration
            self._changed.clear()
            await self._changed.wait()
        return self.items.popleft()


class Channel:
    """One end of a channel. Iterating over it yields the peer's payloads until it is closed.

    `id` identifies the channel, and `peer_id` the connection at the other end.
    """

    def __init__(self, client: ChannelClient, channel_id: str, peer_id: str) -> None:
        self.id = channel_id
        self.peer_id = peer_id
        self._client = client
        self._inbox: _Inbox[str] = _Inbox()
        self._unread_bytes = 0

    @property
    def closed(self) -> bool:
        """True once either end has closed the channel or the connection has ended."""
        return self._inbox.closed

    async def send(self, payload: Any) -> None:
        """Send a JSON value, and return when the broker has put it in the peer's buffer."""
        await self._client._request("message", channelId=self.id, payload=payload)

    async def receive(self) -> Any:
        """Return the next payload. Raise ChannelError if the channel closes first."""
        async for payload in self:
            return payload
        raise ChannelError("the channel is closed")

    async def close(self) -> None:
        """Close the channel for both ends, unless it is closed already."""
        if self.closed:
            return
        try:
            await self._client._request("close", channelId=self.id)
        except ChannelError:
            if not self._inbox.closed:
                raise
        finally:
            self._client._end_channel(self.id)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        text = await anext(self._inbox)
        self._unread_bytes -= len(text) + MESSAGE_OVERHEAD_BYTES
        try:
            return json.loads(text)
        except ValueError as error:  # an integer with thousands of digits
            raise ChannelError(f"cannot decode the payload: {error}") from None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


class ChannelClient:
    """A connection to a channel broker at *url*, such as `ws://127.0.0.1:8080/channels`.

    *timeout* is in seconds, for connecting and for each reply. A channel is closed when more than
    *maximum_unread_bytes* wait to be read from it. Failures raise ChannelError.
    """

    def __init__(
        self,
        url: str,
        *,
        ssl: SSLContext | None = None,
        timeout: float | None = 30.0,
        maximum_unread_bytes: int = 64 * 1024 * 1024,
    ) -> None:
        self.url = url
        self.id: str | None = None  # assigned by `connect`
        self._ssl = ssl
        self._timeout = timeout
        self._maximum_unread_bytes = maximum_unread_bytes
        self._socket: ClientSocket | None = None
        self._reader: asyncio.Task[None] | None = None
        self._closing = False
        self._offline_reason = "not connected: call connect(role) first"
        self._request_ids = count(1)
        self._replies: dict[str, asyncio.Future[Any]] = {}
        self._targets: dict[str, str] = {}  # of unanswered `open` requests
        self._channels: dict[str, Channel] = {}
        self._incoming: _Inbox[Channel] = _Inbox()

    async def connect(self, role: str) -> None:
        """Connect and register with *role*. After a disconnect, call it again to get a new `id`."""
        if self._socket is not None:
            raise ChannelError("already connected")
        try:
            async with asyncio.timeout(self._timeout):
                self._socket = await ClientSocket.connect(self.url, ssl=self._ssl)
        except OSError as error:
            raise ChannelError(f"cannot connect: {str(error) or 'timed out'}") from error
        self._closing = False
        if self._incoming.closed:
            self._incoming = _Inbox()
        self._reader = start_task(self._read(self._socket))
        _readers.add(self._reader)
        self._reader.add_done_callback(_readers.discard)
        try:
            self.id = json.loads((await self._request("register", role=role))["connectionId"])
        except BaseException:
            await self.close()
            raise

    async def list_by_role(self, role: str) -> list[str]:
        """Return the IDs of the connections that have *role*, oldest first."""
        return list(json.loads((await self._request("list_by_role", role=role))["ids"]))

    async def open(self, target_id: str) -> Channel:
        """Open a new channel to a connection."""
        channel: Channel = await self._request("open", targetId=target_id)
        return channel

    def incoming(self) -> AsyncIterator[Channel]:
        """Iterate over the channels that others open, until the connection ends."""
        return self._incoming

    async def close(self) -> None:
        """Disconnect, which closes every channel."""
        socket = self._socket
        reader = self._reader
        if socket is None or reader is None:
            return
        self._closing = True
        socket.send_close()
        try:
            await asyncio.wait([reader], timeout=CLOSE_TIMEOUT_SECONDS)
        finally:
            socket.abort()
        await reader

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def _request(self, name: str, **fields: Any) -> Any:
        socket = self._socket
        if socket is None:
            raise ChannelError(self._offline_reason)
        number = next(self._request_ids)
        text = dump({"type": name, "id": number, **fields})
        check_depth(text)  # the broker would close the connection
        key = str(number)
        reply = self._replies[key] = asyncio.get_running_loop().create_future()
        if name == "open":
            self._targets[key] = fields["targetId"]
        socket.send(text)
        try:
            async with asyncio.timeout(self._timeout):
                return await reply
        except TimeoutError:
            raise ChannelError(f"no reply to {name} within {self._timeout} s") from None
        finally:
            del self._replies[key]

    async def _read(self, socket: ClientSocket) -> None:
        reason = "the client is closed"
        try:
            while True:
                fields = split_object(await socket.receive())
                if "replyTo" in fields:
                    self._handle_reply(fields)
                else:
                    self._handle_notification(fields)
        except OSError as error:
            reason = reason if self._closing else str(error)
        except (ValueError, KeyError) as error:
            reason = f"invalid message from the broker: {error!r}"
        finally:
            socket.abort()
            self._socket = None
            self._offline_reason = reason
            self._targets.clear()
            self._incoming.close()
            for channel_id in tuple(self._channels):
                self._end_channel(channel_id)
            for reply in self._replies.values():
                if not reply.done():
                    reply.set_exception(ChannelError(reason))

    def _handle_reply(self, fields: Fields) -> None:
        reply = self._replies.get(fields["replyTo"])
        target_id = self._targets.pop(fields["replyTo"], None)
        channel = None
        if target_id is not None and "error" not in fields:
            # The peer's first message may follow before the caller of `open` runs again.
            channel = self._add_channel(json.loads(fields["channelId"]), target_id)
        if reply is None or reply.done():
            if channel is not None:
                self._abandon(channel)
        elif "error" in fields:
            reply.set_exception(ChannelError(json.loads(fields["error"])))
        else:
            reply.set_result(channel or fields)

    def _handle_notification(self, fields: Fields) -> None:
        channel_id = string_value(fields.get("channelId")) or ""
        match string_value(fields.get("type")):
            case "channel_message" if channel_id in self._channels:
                self._deliver(self._channels[channel_id], fields.get("payload", "null"))
            case "incoming_channel":
                channel = self._add_channel(channel_id, json.loads(fields["from"]))
                if len(self._incoming.items) < MAX_UNACCEPTED_CHANNELS:
                    self._incoming.put(channel)
                else:
                    self._abandon(channel)
            case "channel_closed_notification":
                self._end_channel(channel_id)

    def _deliver(self, channel: Channel, payload: str) -> None:
        if channel._unread_bytes > self._maximum_unread_bytes:
            self._abandon(channel, "the channel was closed because it was not read (maximum_unread_bytes)")
        else:
            channel._unread_bytes += len(payload) + MESSAGE_OVERHEAD_BYTES
            channel._inbox.put(payload)

    def _add_channel(self, channel_id: str, peer_id: str) -> Channel:
        return self._channels.setdefault(channel_id, Channel(self, channel_id, peer_id))

    def _abandon(self, channel: Channel, error: str = "") -> None:
        if self._socket is not None:
            self._socket.send(dump({"type": "close", "id": next(self._request_ids), "channelId": channel.id}))
        self._end_channel(channel.id, error)

    def _end_channel(self, channel_id: str, error: str = "") -> None:
        if channel := self._channels.pop(channel_id, None):
            channel._inbox.close(error)

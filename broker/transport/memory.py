"""Two Connections joined in memory: for tests and in-process clients."""

from __future__ import annotations

import asyncio
from collections import deque

from broker.runtime.futures import start_task
from broker.transport.base import Accept, Connection, Octets, Peer, Reader, TransportOptions

INBOX_BYTES = 64 * 1024  # the receive buffer; further output counts as pending, as with TCP

MEMORY = Peer(address="memory", transport="memory", local=True, listener="memory:")


class _Flow:
    """The unread bytes of one direction. The writer calls `end`, and either side may call `discard`."""

    __slots__ = (
        "_discarded", "_drained", "_offering", "_unread", "_waiter", "chunks", "ended", "error", "reader",
        "size",
    )  # fmt: skip

    def __init__(self) -> None:
        self.chunks: deque[bytes | memoryview] = deque()
        self.size = 0
        self._discarded = False
        self._unread = False  # `chunks` wait for `get`: the reader left them, or there is no reader
        self.ended = False  # no more bytes will be written
        self.error: str | None = None  # raised after the last chunk has been read
        self.reader: Reader | None = None
        self._offering: asyncio.Handle | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._drained: asyncio.Event | None = None

    def put(self, data: Octets) -> None:
        if data and not self.ended:
            self.chunks.append(bytes(data))
            self.size += len(data)
            self._notify_reader()

    def pending(self) -> int:
        return max(0, self.size - INBOX_BYTES)

    async def get(self) -> bytes:
        while not self.chunks:
            if self.error is not None:
                raise ConnectionResetError(self.error)
            if self.ended:
                return b""
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        data = self._unqueue()
        self._unread = self._unread and bool(self.chunks)
        return data

    async def drain(self) -> None:
        while self.pending():
            self._drained = self._drained or asyncio.Event()
            await self._drained.wait()

    def end(self) -> None:
        self.ended = True
        self._notify_reader()

    def discard(self, error: str | None = None) -> None:
        """Discard the unread bytes and end the stream."""
        self.chunks.clear()
        self.size = 0
        self._discarded = True
        self.error = error
        self._notify_drained()
        self.ended = True
        self.wake()

    def wake(self) -> None:
        waiter = self._waiter
        self._waiter = None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)
        elif self.reader is not None:
            self.reader.on_readable()

    def _notify_reader(self) -> None:
        if self.reader is None:
            self._unread = bool(self.chunks)
            self.wake()
        elif self._offering is None:  # as with a socket, the reader never runs inside `write`
            self._offering = asyncio.get_running_loop().call_soon(self._offer)

    def _offer(self) -> None:
        self._offering = None
        while self.chunks and not self._unread and self.reader is not None:
            left = self.reader.take(self._unqueue())
            if left and not self._discarded:
                self.chunks.appendleft(left)
                self.size += len(left)
                break
        self._unread = bool(self.chunks)
        if self.chunks or self.ended:
            self.wake()

    def _unqueue(self) -> bytes:
        """Remove and return up to INBOX_BYTES."""
        parts: list[bytes | memoryview] = []
        room = INBOX_BYTES
        while self.chunks and room:
            chunk = self.chunks.popleft()
            if parts and room < len(chunk) <= INBOX_BYTES:  # a whole write is cheaper for its reader
                self.chunks.appendleft(chunk)
                break
            if len(chunk) > room:
                self.chunks.appendleft(memoryview(chunk)[room:])
                chunk = chunk[:room]
            parts.append(chunk)
            room -= len(chunk)
        self.size -= INBOX_BYTES - room
        self._notify_drained()
        return b"".join(parts)

    def _notify_drained(self) -> None:
        if self._drained is not None and not self.pending():
            self._drained.set()
            self._drained = None


class MemoryConnection:
    """One end of a `pipe`, with back-pressure as in TCP."""

    cost = 2200

    def __init__(self, incoming: _Flow, outgoing: _Flow, linger: float) -> None:
        self.peer = MEMORY
        self.other: MemoryConnection | None = None  # the other end; it is lost when this one aborts
        self._incoming = incoming
        self._outgoing = outgoing
        self._linger = linger  # seconds; a timer runs only while bytes are pending after close()
        self._closing = False
        self._closed = asyncio.Event()
        self._closer: asyncio.Task[None] | None = None

    async def read(self) -> bytes:
        return b"" if self._closing else await self._incoming.get()

    def attach(self, reader: Reader | None) -> None:
        self._incoming.reader = reader

    def has_unread(self) -> bool:
        return self._closing or bool(self._incoming.chunks) or self._incoming.ended

    def is_at_end(self) -> bool:
        return not self._incoming.chunks and self.has_unread()

    def write(self, data: Octets) -> None:
        if not self._closing:
            self._outgoing.put(data)

    def pending(self) -> int:
        return self._outgoing.pending()

    async def drain(self) -> None:
        await self._outgoing.drain()

    def write_eof(self) -> None:
        """End the output, but keep reading."""
        self._outgoing.end()

    def close(self) -> None:
        if self._closing:
            return
        self._closing = True
        self._incoming.discard()
        self._outgoing.end()
        if self._outgoing.pending():
            self._closer = start_task(self._finish())
        else:
            self._closed.set()

    def abort(self) -> None:
        """Close at once. The other end's `read` raises ConnectionResetError."""
        if self._closed.is_set():
            return
        self._closing = True
        self._incoming.discard()
        self._outgoing.discard("the connection was aborted by its peer")
        self._closed.set()
        if self.other is not None:
            self.other._closed.set()

    async def wait_closed(self) -> None:
        await self._closed.wait()

    async def _finish(self) -> None:
        try:
            async with asyncio.timeout(self._linger):
                await self._outgoing.drain()
        except TimeoutError:
            self.abort()
        self._closed.set()


def pipe(*, linger: float = 1.0) -> tuple[MemoryConnection, MemoryConnection]:
    """Return two connections, each of which reads what the other writes."""
    there, back = _Flow(), _Flow()
    first = MemoryConnection(back, there, linger)
    second = MemoryConnection(there, back, linger)
    first.other = second
    second.other = first
    return first, second


class MemoryListener:
    """A listener without a socket."""

    url = "memory:"
    encrypted = False
    local = True

    def __init__(self, options: TransportOptions, accept: Accept) -> None:
        self._linger = options.linger
        self._accept = accept
        self._open = False

    async def start(self) -> None:
        self._open = True

    async def stop(self) -> None:
        self._open = False

    def connect(self) -> Connection:
        """Return the client's end of a new connection. Raise ConnectionRefusedError unless started."""
        if not self._open:
            raise ConnectionRefusedError("the memory listener is not started")
        client, server = pipe(linger=self._linger)
        self._accept(server)
        return client

"""TCP and Unix sockets on asyncio's transports. This engine works on every system."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import cast

from broker.transport.base import READ_BYTES, Octets, Peer, Reader, raise_malloc_threshold

# The loop on Windows reports no progress within one write, so a large write would look like a stall.
WRITE_SLICE_BYTES = 256 * 1024


class AcceptedSocket(socket.socket):
    """A socket whose final `shutdown` cannot fail.

    The loop on Windows calls it even after a reset, then logs the error and skips closing the socket.
    """

    __slots__ = ()

    def shutdown(self, how: int, /) -> None:
        try:
            super().shutdown(how)
        except OSError:
            if how != socket.SHUT_RDWR:
                raise


class TcpConnection(asyncio.BufferedProtocol):
    """One accepted TCP or Unix socket.

    All connections of a listener share one read *buffer*. Input is copied out before the next read.
    """

    __slots__ = (
        "_buffer", "_chunks", "_closed", "_closing", "_drained", "_eof", "_error", "_linger", "_loop",
        "_lost", "_paused", "_reader", "_sink", "_timer", "_transport", "_unread", "_unsent", "_waiter",
        "peer",
    )  # fmt: skip

    cost = 2200

    def __init__(self, buffer: memoryview, linger: float, peer: Peer) -> None:
        """*linger* is in seconds."""
        self.peer = peer
        self._loop = asyncio.get_running_loop()
        self._buffer = buffer
        self._unsent: bytearray | None = None  # written, but not yet given to the transport
        self._linger = linger
        self._transport: asyncio.Transport | None = None
        self._chunks: list[bytes] = []
        self._unread = 0  # bytes in _chunks, at most READ_BYTES plus a read that was already under way
        self._paused = False  # reading is paused
        self._eof = False
        self._closing = False
        self._lost = False
        self._error: Exception | None = None
        self._sink: Callable[[bytes], None] | None = None
        self._reader: Reader | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._drained: asyncio.Event | None = None  # both events are created by their first waiter
        self._closed: asyncio.Event | None = None
        self._timer: asyncio.TimerHandle | None = None

    # The RawConnection interface

    async def read(self) -> bytes:
        if not self.has_unread():
            self._waiter = self._loop.create_future()
            await self._waiter
        if self._chunks:
            return self._pop_unread()
        if self._error is not None and not self._closing and self._sink is None:
            raise ConnectionError(str(self._error)) from self._error
        return b""

    def attach(self, reader: Reader | None) -> None:
        self._reader = reader

    def has_unread(self) -> bool:
        return bool(self._chunks) or self._eof or self._closing or self._sink is not None

    def is_at_end(self) -> bool:
        return not self._chunks and self.has_unread()

    def write(self, data: Octets) -> None:
        transport = self._transport
        if transport is None or self._closing or transport.is_closing():
            return
        if self._unsent is not None:
            self._unsent += data
        elif len(data) + transport.get_write_buffer_size() <= WRITE_SLICE_BYTES:
            transport.write(data)
        else:
            self._unsent = bytearray(data)
            self._write_slices(transport)

    def _write_slices(self, transport: asyncio.Transport) -> None:
        """Pass unsent bytes to the transport until it has to buffer some."""
        while self._unsent and not transport.get_write_buffer_size() and not transport.is_closing():
            piece = self._unsent[:WRITE_SLICE_BYTES]
            del self._unsent[:WRITE_SLICE_BYTES]
            transport.write(piece)
        if not self._unsent:
            self._unsent = None

    def pending(self) -> int:
        if self._transport is None or self._lost:
            return 0
        return self._transport.get_write_buffer_size() + len(self._unsent or b"")

    async def drain(self) -> None:
        while self.pending():
            self._drained = self._drained or asyncio.Event()
            await self._drained.wait()

    def close(self) -> None:
        if self._closing:
            return
        self._closing = True
        self._sink = None
        self._stop_reading()
        if self._transport is None or self._lost:
            return
        self._start_timer()
        if not self.pending():
            self._end_writing(self._transport)

    def abort(self) -> None:
        self._closing = True
        self._sink = None
        self._stop_reading()
        if self._transport is not None and not self._lost:
            self._transport.abort()

    async def wait_closed(self) -> None:
        if not self._lost:
            self._closed = self._closed or asyncio.Event()
            await self._closed.wait()

    def divert(self, sink: Callable[[bytes], None]) -> None:
        if self._closing or self._lost:
            return
        unread = b"".join(self._chunks)
        self._sink = sink
        self._start_timer()
        self._stop_reading()
        if self._eof:
            self.close()
        elif unread:
            sink(unread)

    def _end_writing(self, transport: asyncio.Transport) -> None:
        """Shut down our side and wait for the peer's.

        A full close with unread input would send RST, which can destroy the last output.
        """
        if self._eof or not transport.can_write_eof():
            transport.close()
            return
        try:
            transport.write_eof()
        except OSError:  # the peer has already disconnected
            transport.abort()

    def _pop_unread(self) -> bytes:
        chunks = self._chunks
        data = chunks[0] if len(chunks) == 1 else b"".join(chunks)
        chunks.clear()
        if len(data) > READ_BYTES:
            chunks.append(data[READ_BYTES:])
            data = data[:READ_BYTES]
        self._unread -= len(data)
        if self._paused and self._unread < READ_BYTES:
            self._resume()
        return data

    def _stop_reading(self) -> None:
        self._chunks.clear()
        self._unread = 0
        if self._paused:
            self._resume()
        self.wake()

    def _resume(self) -> None:
        self._paused = False
        if self._transport is not None and not self._lost:
            self._transport.resume_reading()

    def _start_timer(self) -> None:
        if self._timer is None:
            self._timer = self._loop.call_later(self._linger, self.abort)

    def wake(self) -> None:
        waiter = self._waiter
        self._waiter = None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)
        elif self._reader is not None:
            self._reader.on_readable()

    def _notify_drained(self) -> None:
        if self._drained is not None:
            self._drained.set()
            self._drained = None

    # Callbacks from the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=0)  # resume_writing then means: nothing pending

    def get_buffer(self, sizehint: int) -> memoryview:
        # The loop on Windows delivers the rest of a completed read even after pause_reading().
        return self._buffer[: READ_BYTES - self._unread] if 0 < self._unread < READ_BYTES else self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        if self._closing:
            return
        data = bytes(self._buffer[:nbytes])
        if nbytes >= READ_BYTES:
            raise_malloc_threshold()
        if self._sink is not None:
            self._sink(data)
            return
        if not self._chunks and self._reader is not None:
            data = self._reader.take(data)
            if not data or self._closing:
                return
        self._chunks.append(data)
        self._unread += len(data)
        if self._unread >= READ_BYTES and self._transport is not None:
            self._paused = True
            self._transport.pause_reading()
        self.wake()

    def eof_received(self) -> bool:
        """Return True to keep our side open, so that replies can still be sent."""
        self._eof = True
        self.wake()
        if self._unsent is not None and (self._closing or self._sink is not None):
            self.close()  # the transport would close without the bytes that it has not been given
            return True
        return not self._closing and self._sink is None

    def resume_writing(self) -> None:
        # Transports do not expect to be closed, or to fail in a write, from inside this callback.
        self._loop.call_soon(self._continue_writing)

    def _continue_writing(self) -> None:
        transport = self._transport
        if transport is None or self._lost:
            return
        self._write_slices(transport)
        if self.pending():
            return
        self._notify_drained()
        if self._closing and not transport.is_closing():
            self._end_writing(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._unsent = None
        self._lost = self._eof = True
        self._error = None if exc is None else exc.with_traceback(None)  # avoids a reference cycle
        if self._timer is not None:
            self._timer.cancel()
        self.wake()
        self._notify_drained()
        if self._closed is not None:
            self._closed.set()


class ProactorConnection(TcpConnection):
    """A connection on the default loop of Windows, which allocates a read buffer for each socket."""

    __slots__ = ()

    cost = TcpConnection.cost + READ_BYTES

"""TCP and Unix sockets on epoll. A connection is one small object, with no task, timer or future.

This takes less time and memory per connection than asyncio's transports. The behaviour must match tcp.py.
poller.py decides when the connections are read.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from typing import Any, ClassVar, Final

from broker.transport.base import READ_BYTES, Octets, Peer, PeerCache, Reader, raise_malloc_threshold
from broker.transport.iteration import LoopIteration
from broker.transport.poller import READ, acquire_poller

# The bits of a connection's state. READ and WRITE are EPOLLIN and EPOLLOUT, which exist only on Linux.
WRITE: Final = 0x4
EVENTS: Final = READ | WRITE  # the bits that are registered with epoll
EOF: Final = 0x10  # the peer has stopped writing
CLOSING: Final = 0x20  # `close` or `abort` was called
DROPS_WRITES: Final = 0x40
LONG_READS: Final = 0x80  # the reader keeps up with full reads, so it gets LONG_READ_BYTES at a time

LONG_READ_BYTES: Final = 512 * 1024  # with less, a fast publisher blocks and must be woken after each read
MAX_LONG_READERS = 16  # connections of one listener that get long reads or still hold the data of one

read = os.read  # saves an attribute lookup in each read


class EpollEngine:
    """The settings and state that the connections of one listener share."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, make_peer: Callable[[str], Peer],
        linger: float, iteration: LoopIteration, long_read_room: int,
    ) -> None:  # fmt: skip
        """*make_peer* builds the Peer of an address. *linger* is in seconds.

        *long_read_room* limits the bytes of all long reads that wait to be handled.
        """
        self.loop = loop
        self.linger = linger
        self._max_long_readers = min(MAX_LONG_READERS, -(-long_read_room // LONG_READ_BYTES))
        self._long_readers: list[EpollConnection] = []
        self.peers = PeerCache(make_peer)
        self.poller = acquire_poller(loop, iteration)

    def add(self, descriptor: int, name: str | tuple[Any, ...]) -> EpollConnection:
        """Return a connection that owns *descriptor*. Raise OSError.

        *name* is the peer's socket name, or its address as text.
        """
        try:
            os.set_blocking(descriptor, False)
            self.poller.epoll.register(descriptor, READ)
        except OSError:
            os.close(descriptor)
            raise
        address = name if isinstance(name, str) else self.peers.add(descriptor, name)
        connection = EpollConnection(self, descriptor, address)
        self.poller.add(descriptor, connection)
        return connection

    def grant_long_reads(self, connection: EpollConnection) -> bool:
        """Return True if *connection* may use long reads. Connections that hold no input make room for it."""
        if connection in self._long_readers:
            return True
        if len(self._long_readers) >= self._max_long_readers:
            for each in self._long_readers:
                each.end_long_reads()
            self._long_readers = [each for each in self._long_readers if each.holds_input()]
        if len(self._long_readers) >= self._max_long_readers:
            return False
        self._long_readers.append(connection)
        return True

    def remove(self, descriptor: int, connection: EpollConnection) -> None:
        if connection in self._long_readers:
            self._long_readers.remove(connection)
        self.poller.remove(descriptor)

    def release(self) -> None:
        """Record that the listener has stopped. Its connections stay open."""
        self.poller.release()


class OptionalState:
    """The buffers, waiters and timer that an idle connection does not need."""

    __slots__ = ("chunks", "closed", "drained", "error", "out", "sink", "timer", "unread", "waiter")

    def __init__(self) -> None:
        self.chunks: list[bytes] | None = None  # unread input
        self.unread = 0  # bytes in `chunks`: at most READ_BYTES, or one long read
        self.out: bytearray | None = None  # output that the kernel has not accepted
        self.error: OSError | None = None
        self.sink: Callable[[bytes], None] | None = None
        self.waiter: asyncio.Future[None] | None = None
        self.drained: asyncio.Event | None = None
        self.closed: asyncio.Event | None = None
        self.timer: asyncio.TimerHandle | None = None


NO_OPTIONAL_STATE: Final = OptionalState()  # shared by idle connections, so never modify it


class EpollConnection:
    """One accepted TCP or Unix socket.

    A failed write does not end the connection at once: the input that the peer sent earlier is read first.
    """

    __slots__ = ("_address", "_engine", "_optional", "_reader", "_state", "descriptor")

    cost: ClassVar[int] = 450

    def __init__(self, engine: EpollEngine, descriptor: int, address: str | None) -> None:
        """*address* is None if `engine.peers` holds it in packed form."""
        self._engine = engine
        self.descriptor = descriptor  # -1 once it is closed
        self._address: str | int | None = address
        self._state = READ  # a set of the bits above
        self._reader: Reader | None = None
        self._optional = NO_OPTIONAL_STATE

    def _allocate(self) -> OptionalState:
        """Return this connection's optional state for writing, allocating it on first use."""
        if self._optional is NO_OPTIONAL_STATE:
            self._optional = OptionalState()
        return self._optional

    @property
    def peer(self) -> Peer:
        address = self._address
        peers = self._engine.peers
        return peers.get(peers.packed_address(self.descriptor) if address is None else address)

    async def read(self) -> bytes:
        if not self.has_unread():
            waiter = self._allocate().waiter = self._engine.loop.create_future()
            await waiter
        optional = self._optional
        if optional.chunks is not None:
            return self._pop_unread(optional.chunks)
        if optional.error is not None and not self._state & CLOSING and optional.sink is None:
            raise ConnectionError(str(optional.error)) from optional.error
        return b""

    def attach(self, reader: Reader | None) -> None:
        self._reader = reader

    def has_unread(self) -> bool:
        optional = self._optional
        return self._state & (EOF | CLOSING) > 0 or optional.chunks is not None or optional.sink is not None

    def is_at_end(self) -> bool:
        return self._optional.chunks is None and self.has_unread()

    def write(self, data: Octets) -> None:
        if self._state & DROPS_WRITES:
            return
        out = self._optional.out
        if out is not None:
            out += data
            return
        try:
            sent = os.write(self.descriptor, data)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            self._stop_writing(error)
            return
        if sent < len(data):
            self._allocate().out = bytearray(memoryview(data)[sent:])  # copies only the unsent part
            self._set_state(self._state | WRITE)

    def pending(self) -> int:
        out = self._optional.out
        return 0 if out is None else len(out)

    async def drain(self) -> None:
        while self._optional.out is not None:
            self._allocate().drained = drained = self._optional.drained or asyncio.Event()
            await drained.wait()

    def close(self) -> None:
        if self._state & CLOSING:
            return
        self._stop_reading()
        if self.descriptor >= 0:
            if self._optional.out is None:
                self._end_writing()
            else:
                self._start_timer()

    def abort(self) -> None:
        self._stop_reading()
        self._close_socket(None)

    async def wait_closed(self) -> None:
        if self.descriptor >= 0:
            closed = self._allocate().closed = self._optional.closed or asyncio.Event()
            await closed.wait()

    def wake(self) -> None:
        waiter = self._optional.waiter
        if waiter is not None:
            self._allocate().waiter = None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)
        elif self._reader is not None:
            self._reader.on_readable()

    def divert(self, sink: Callable[[bytes], None]) -> None:
        if self._state & CLOSING or self.descriptor < 0:
            return
        unread = self._optional.chunks
        self._allocate().sink = sink
        self._start_timer()
        self._drop_unread()
        if self._state & EOF:
            self.close()
        elif unread is not None:
            sink(b"".join(unread))

    def _pop_unread(self, chunks: list[bytes]) -> bytes:
        optional = self._allocate()
        optional.chunks = None
        optional.unread = 0
        if not self._state & (READ | EOF):
            self._set_state(self._state | READ)
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def _drop_unread(self) -> None:
        if self._optional.chunks is not None:
            self._pop_unread(self._optional.chunks)
        self.wake()

    def _stop_reading(self) -> None:
        self._state |= CLOSING | DROPS_WRITES
        if self._optional.sink is not None:
            self._allocate().sink = None
        self._drop_unread()

    def _start_timer(self) -> None:
        if self._optional.timer is None:
            self._allocate().timer = self._engine.loop.call_later(self._engine.linger, self.abort)

    # Events from epoll

    def handle_events(self, events: int) -> None:
        """Handle any combination of events other than READ alone."""
        if self._state & WRITE and events & ~READ:
            self._send_more()
        if self._state & READ and events & ~WRITE:
            self.receive()

    def receive(self) -> int:
        """Read once and return the number of bytes. Wake `read` unless the reader takes them all."""
        optional = self._optional
        unread = optional.unread
        if unread >= READ_BYTES:  # pausing this late saves two system calls if `read` is prompt
            self._set_state(self._state & ~READ)
            return 0
        try:
            data = read(self.descriptor, LONG_READ_BYTES if self._state & LONG_READS else READ_BYTES - unread)
        except BlockingIOError:
            return 0
        except OSError as error:
            self._close_socket(error)
            return 0
        size = len(data)
        if not size:
            self._end_of_stream()
            return 0
        if self._state & CLOSING:
            return size
        if optional.sink is not None:
            optional.sink(data)
            return size
        reader = self._reader
        if not unread and reader is not None:
            data = reader.take(data)
            if reader.read_state:
                self._engine.poller.task_is_ready = True
            if not data or self._state & CLOSING:
                if size >= READ_BYTES or self._state & LONG_READS:
                    self._adjust_read_size(size)
                return size
        optional = self._allocate()
        if optional.chunks is None:
            optional.chunks = [data]
        else:
            optional.chunks.append(data)
        optional.unread = unread + len(data)
        self._state &= ~LONG_READS
        self._engine.poller.task_is_ready = True
        self.wake()
        return size

    def _adjust_read_size(self, size: int) -> None:
        """Start or stop long reads after the reader has taken all *size* bytes of a read.

        A peer with blocked output gets none, because the replies to a long read are long too.
        """
        reader = self._reader
        is_eligible = not self._state & (EOF | CLOSING | DROPS_WRITES | LONG_READS)
        if size >= READ_BYTES:
            raise_malloc_threshold()
        if reader is None or reader.read_state or size < READ_BYTES // 4 or self._optional.out is not None:
            self._state &= ~LONG_READS
        elif size >= READ_BYTES and is_eligible and self._engine.grant_long_reads(self):
            self._state |= LONG_READS

    def end_long_reads(self) -> None:
        self._state &= ~LONG_READS

    def holds_input(self) -> bool:
        """Return True if this connection or its reader may still hold the data of a read."""
        return self._optional.unread > 0 or (self._reader is not None and self._reader.read_state > 0)

    def _end_of_stream(self) -> None:
        """Handle the end of the peer's output. Our side stays open, so that replies can still be sent."""
        self._state |= EOF
        if self._optional.error is not None:
            self._close_socket(None)
            return
        self._set_state(self._state & ~READ)
        self.wake()
        if self._optional.sink is not None:
            self.close()
        elif self._state & CLOSING and self._optional.out is None:
            self._close_socket(None)

    def _send_more(self) -> None:
        out = self._optional.out
        if out is None:
            return
        try:
            sent = os.write(self.descriptor, out)
        except BlockingIOError:
            return
        except OSError as error:
            self._stop_writing(error)
            return
        del out[:sent]
        if not out:
            self._notify_drained()
            if self._state & CLOSING:
                self._end_writing()

    def _stop_writing(self, error: OSError) -> None:
        """Handle a failed write. `read` raises the error after returning the peer's earlier input."""
        if self._state & (EOF | CLOSING) or not isinstance(error, ConnectionError):
            self._close_socket(error)
        else:
            self._allocate().error = error.with_traceback(None)
            self._state |= DROPS_WRITES
            self._notify_drained()

    def _notify_drained(self) -> None:
        if self._optional.out is not None:
            self._allocate().out = None
        self._set_state(self._state & ~WRITE)
        drained = self._optional.drained
        if drained is not None:
            self._allocate().drained = None
            drained.set()

    def _end_writing(self) -> None:
        """Shut down our side and wait for the peer's. A full close with unread input would send RST."""
        if self._state & EOF or self._optional.error is not None or self._peer_has_closed():
            self._close_socket(None)
            return
        self._start_timer()
        try:
            sock = socket.SocketType(socket.AF_UNIX, socket.SOCK_STREAM, 0, self.descriptor)
            try:
                sock.shutdown(socket.SHUT_WR)
            finally:
                sock.detach()
        except OSError:  # the peer has already disconnected
            self._close_socket(None)

    def _peer_has_closed(self) -> bool:
        """Return True if the peer has closed, as after DISCONNECT. That saves a timer and a shutdown."""
        try:
            return not os.read(self.descriptor, READ_BYTES)
        except BlockingIOError:
            return False
        except OSError:
            return True

    def _set_state(self, state: int) -> None:
        """Set the state, and update the registration with epoll to match it."""
        before = self._state
        self._state = state
        old = before & EVENTS
        events = state & EVENTS
        if old == events:
            return
        epoll = self._engine.poller.epoll
        try:
            if not old:
                epoll.register(self.descriptor, events)
            elif events:
                epoll.modify(self.descriptor, events)
            else:  # even with an empty mask, epoll would keep reporting a hang-up
                epoll.unregister(self.descriptor)
        except OSError as error:  # the kernel is out of memory
            self._state = before
            self._close_socket(error)

    def _close_socket(self, error: OSError | None) -> None:
        """Close the socket and wake all waiters."""
        descriptor = self.descriptor
        if descriptor < 0:
            return
        if self._address is None:
            self._address = self._engine.peers.packed_address(descriptor)
        self.descriptor = -1
        if self._state & EVENTS:  # closing unregisters the socket only if no other process shares it
            try:
                self._engine.poller.epoll.unregister(descriptor)
            except OSError:
                pass
        os.close(descriptor)
        self._engine.remove(descriptor, self)
        if error is not None and self._optional.error is None:
            self._allocate().error = error.with_traceback(None)  # avoids a reference cycle
        self._state = self._state & ~EVENTS | EOF | DROPS_WRITES
        timer = self._optional.timer
        if timer is not None:
            self._allocate().timer = None
            timer.cancel()
        self.wake()
        self._notify_drained()
        if self._optional.closed is not None:
            self._optional.closed.set()

"""What epoll.py does beyond what every Connection does: turns, watching, and the end of the EpollEngine."""

from __future__ import annotations

import asyncio
import errno
import gc
import logging
import os
import select
import socket
import struct
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

import pytest

from broker.errors import ConfigError
from broker.transport import epoll, poller, tcp
from broker.transport.base import READ_BYTES, Connection, TransportOptions
from broker.transport.busy_poller import BusyPoller
from broker.transport.epoll import EVENTS, LONG_READ_BYTES, EpollConnection, EpollEngine
from broker.transport.iteration import LoopIteration
from broker.transport.listen import SocketListener, listen
from broker.transport.loop import MAX_EVENTS
from broker.transport.poller import READ
from broker.transport.tcp import TcpConnection
from tests.support.peer import run_async
from tests.transport.eager import Eager
from tests.transport.sockets import FOREVER, read_size, receive, run, send, serving, turns

pytestmark = pytest.mark.skipif(not hasattr(select, "epoll"), reason="epoll is Linux's")

T = TypeVar("T")
BIG = bytes(range(256)) * (32 << 10)  # 8 MiB


def descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


def until_reset(connection: Connection) -> None:
    """Wait for the peer's reset without a turn of the loop, in which it would be read."""
    poll = select.poll()
    poll.register(connection.descriptor, select.POLLHUP)  # type: ignore[attr-defined]
    assert poll.poll(5000)


def reset(sock: socket.socket) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()


@pytest.mark.parametrize(("engine", "kind"), [("epoll", EpollConnection), ("asyncio", TcpConnection)])
@run
async def test_engine_setting_selects_the_connection_class(engine: str, kind: type) -> None:
    for name in (engine, "auto") if kind is EpollConnection else (engine,):
        async with serving(engine=name) as server:
            connection, sock = await server.pair()
            sock.close()
            assert type(connection) is kind


def test_epoll_setting_is_refused_on_a_system_without_epoll(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(select, "epoll")
    with pytest.raises(ConfigError, match="this system has no epoll; choose auto or asyncio"):
        listen("tcp://127.0.0.1:0", TransportOptions(engine="epoll"), Connection.abort)
    assert listen("tcp://127.0.0.1:0", TransportOptions(), Connection.abort)


@run
async def test_received_bytes_can_be_read_after_a_failed_write() -> None:
    async with serving(engine="epoll") as server:
        connection, sock = await server.pair()
        await send(sock, b"last words")
        reset(sock)
        until_reset(connection)
        for _ in range(3):
            connection.write(b"into the void")
        assert connection.pending() == 0
        await connection.drain()
        assert await connection.read() == b"last words"
        with pytest.raises(ConnectionError):
            await connection.read()
        await connection.wait_closed()


@run
async def test_failed_write_after_end_of_stream_closes_the_connection() -> None:
    async with serving(engine="epoll") as server:
        connection, sock = await server.pair()
        sock.shutdown(socket.SHUT_WR)
        assert await connection.read() == b""
        reset(sock)
        until_reset(connection)
        connection.write(b"into the void")
        await connection.wait_closed()


@run
async def test_failed_write_ends_the_drain() -> None:
    async with serving(engine="epoll") as server:
        connection, sock = await server.pair()
        sending = asyncio.create_task(send(sock, BIG))
        connection.write(BIG)
        await turns()
        sending.cancel()
        await turns(2)
        draining = asyncio.create_task(connection.drain())
        reset(sock)
        await draining
        assert connection.pending() == 0
        assert len(await connection.read()) == READ_BYTES


@run
async def test_connection_gets_one_full_read_per_iteration() -> None:
    order: list[int] = []

    async with serving(engine="epoll") as server:
        pairs = [await server.pair() for _ in range(3)]
        for number, (connection, _) in enumerate(pairs):
            connection.attach(Eager(connection, lambda _, data, n=number: order.append(n)))
        for _, sock in pairs:
            sock.send(BIG[: 4 * READ_BYTES])
        await turns(10)
        for _, sock in pairs:
            sock.close()
        assert [set(order[at : at + 3]) for at in (0, 3)] == [{0, 1, 2}] * 2


@pytest.mark.parametrize(
    ("name", "most", "expected"),
    [
        ("BATCH_CONNECTIONS", 64, ["first", "second", "end"]),
        ("BATCH_CONNECTIONS", 1, ["first", "end", "second", "end"]),
        ("BATCH_BYTES", len(b"first"), ["first", "end", "second", "end"]),
        ("BATCH_BYTES", len(b"first") + 1, ["first", "second", "end"]),
    ],
)
@run
async def test_newly_ready_connection_is_read_in_the_same_iteration(
    name: str, most: int, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(poller, name, most)
    turn, happened = LoopIteration(), list[str]()

    async with serving(engine="epoll", loop_iteration=turn) as server:
        (first, first_sock), (second, second_sock) = [await server.pair() for _ in range(2)]

        def note(connection: Connection, data: bytes) -> None:
            happened.append(data.decode())
            turn.at_end(lambda: happened.append("end") if happened[-1:] != ["end"] else None)
            if connection is first:
                second_sock.send(b"second")

        for connection in (first, second):
            connection.attach(Eager(connection, note))
        first_sock.send(b"first")
        await turns(10)
        assert happened == expected
        first_sock.close()
        second_sock.close()


class Wakeful(BusyPoller):
    """Looks as often as it was told to; before each look something is done."""

    def __init__(self, *before: Callable[[], object]) -> None:
        super().__init__(0)
        self.before = list(before)

    def poll(self, find: Callable[[], Sequence[T]]) -> Sequence[T]:
        if not self.before:
            return ()
        self.before.pop(0)()
        return find()


@run
async def test_data_found_by_busy_polling_starts_a_new_iteration_in_the_same_call() -> None:
    happened = list[str]()
    async with serving(engine="epoll", loop_iteration=(turn := LoopIteration())) as server:
        connection, sock = await server.pair()

        def note(connection: Connection, data: bytes) -> None:
            happened.append(data.decode())
            turn.at_end(lambda: happened.append("end"))

        connection.attach(Eager(connection, note))
        loop = asyncio.get_running_loop()
        turn.busy_poller = Wakeful(
            lambda: loop.call_soon(happened.append, "loop"), lambda: sock.send(b"never")
        )
        turn.busy_poller.before.insert(0, lambda: sock.send(b"second"))
        sock.send(b"first")
        await turns(10)
        assert happened == ["first", "end", "second", "end", "loop"], "then the loop has its turn"
        sock.close()


@run
async def test_polls_for_replies_from_a_few_clients_but_not_from_a_crowd() -> None:
    async with serving(engine="epoll", loop_iteration=(turn := LoopIteration())) as server:
        pairs = [await server.pair() for _ in range(20)]
        for connection, _ in pairs:
            connection.attach(Eager(connection, lambda connection, data: None))
        for senders, should_poll in ((20, False), (2, True)):
            for number in range(130):
                turn.busy_poller = awake = Wakeful(lambda: None)
                pairs[number % senders][1].send(b"x")
                await turns(10)
            assert (not awake.before) == should_poll
        for _, sock in pairs:
            sock.close()


@pytest.mark.parametrize("how", ["leaves", "serving", "nobody"])
@run
async def test_busy_polling_is_skipped_when_a_task_has_work(how: str) -> None:
    """Who is served by a task, or reads by itself, waits for the loop."""
    async with serving(engine="epoll", loop_iteration=(turn := LoopIteration())) as server:
        connection, sock = await server.pair()
        reader = Picky()
        if how != "nobody":
            connection.attach(reader)
        asked = list[str]()
        turn.busy_poller = Wakeful(lambda: asked.append("first"), lambda: asked.append("second"))
        reader.leaves, reader.read_state = int(how == "leaves"), how == "serving"
        sock.send(b"x")
        await turns(10)
        assert not asked
        assert how == "serving" or await connection.read() == b"x"
        reader.leaves, reader.read_state = 0, False
        if how != "nobody":
            sock.send(b"y")
            await turns(10)
            assert asked == ["first"]
        sock.close()


@run
async def test_at_end_uses_the_event_loop_outside_an_iteration() -> None:
    turn, happened = LoopIteration(), list[str]()
    turn.at_end(lambda: happened.append("later"))
    assert happened == []
    await asyncio.sleep(0)
    assert happened == ["later"]
    turn.is_reading = True
    turn.at_end(lambda: happened.append("at its end"))
    turn.at_end(lambda: turn.at_end(lambda: happened.append("later still")))
    await asyncio.sleep(0)
    assert happened == ["later"], "it goes on"
    turn.end()
    assert happened == ["later", "at its end"]
    await asyncio.sleep(0)
    assert happened == ["later", "at its end", "later still"]


@run
async def test_iteration_ends_after_a_failed_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    turn = LoopIteration()
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: None)
    async with serving(engine="epoll", loop_iteration=turn) as server:
        connection, sock = await server.pair()
        monkeypatch.setattr(poller, "log", None)  # so that not even that is told

        def fail(connection: Connection, data: bytes) -> None:
            raise ValueError

        connection.attach(Eager(connection, fail))
        sock.send(b"x")
        await turns(5)
        assert not turn.is_reading
        sock.close()


class Picky:
    """A Reader that leaves what it is told to, and what it was offered."""

    def __init__(self) -> None:
        self.leaves, self.read_state, self.sizes = 0, False, list[int]()

    def take(self, data: bytes) -> bytes:
        self.sizes.append(len(data))
        return data[max(0, len(data) - self.leaves) :]

    def on_readable(self) -> None:
        pass


class Flood:
    """As many bytes as anybody reads, in place of the system's `read`; and connections to read them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, long: bool = True) -> None:
        room = 8 << 20 if long else 0
        self.poll = EpollEngine(asyncio.get_running_loop(), lambda address: None, 1.0, LoopIteration(), room)  # type: ignore[arg-type, return-value]
        self.most = 1 << 30
        self.connections: list[EpollConnection] = []
        self._sockets: list[socket.socket] = []
        monkeypatch.setattr(epoll, "read", lambda _, size: bytes(min(size, self.most)))

    def connection(self) -> tuple[EpollConnection, Picky]:
        near, far = socket.socketpair()
        self._sockets.append(far)
        connection, reader = self.poll.add(near.detach(), ""), Picky()
        connection.attach(reader)
        self.connections.append(connection)
        return connection, reader

    def close(self) -> None:
        for connection in self.connections:
            connection.abort()
        for sock in self._sockets:
            sock.close()
        assert self.poll._long_readers == []


@run
async def test_consuming_a_full_read_enables_long_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    flood = Flood(monkeypatch)
    connection, reader = flood.connection()
    for most in (READ_BYTES - 1, 1 << 30, 1 << 30, READ_BYTES // 4, 1 << 30, READ_BYTES // 4 - 1, 1 << 30):
        flood.most = most
        connection.receive()
    assert reader.sizes == [
        READ_BYTES - 1,
        READ_BYTES,
        LONG_READ_BYTES,
        READ_BYTES // 4,
        LONG_READ_BYTES,
        READ_BYTES // 4 - 1,
        READ_BYTES,
    ]
    flood.close()


@run
async def test_busy_reader_or_leftover_bytes_disable_long_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    flood = Flood(monkeypatch)
    connection, reader = flood.connection()
    reader.read_state = True
    connection.receive()
    connection.receive()
    reader.read_state = False
    connection.receive()
    reader.read_state = True
    connection.receive()
    connection.receive()
    assert reader.sizes == [READ_BYTES, READ_BYTES, READ_BYTES, LONG_READ_BYTES, READ_BYTES]
    reader.read_state = False
    connection.receive()
    reader.leaves = 1
    connection.receive()
    assert len(await connection.read()) == 1
    reader.leaves = 0
    connection.receive()
    assert reader.sizes[5:] == [READ_BYTES, LONG_READ_BYTES, READ_BYTES]
    flood.close()


@pytest.mark.parametrize("engine", ["epoll", "asyncio"])
@run
async def test_first_full_read_raises_the_malloc_threshold(
    engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept: list[bool] = []
    for module in (epoll, tcp):
        monkeypatch.setattr(module, "raise_malloc_threshold", lambda: kept.append(True))
    async with serving(engine=engine) as server:
        connection, sock = await server.pair()
        await send(sock, b"x")
        assert await connection.read() == b"x" and not kept
        connection.attach(Eager(connection, lambda connection, data: None))
        sending = asyncio.ensure_future(send(sock, BIG))
        while not kept:
            await asyncio.sleep(0)
        await sending
        sock.close()


@run
async def test_pending_output_disables_long_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    flood = Flood(monkeypatch)
    connection, reader = flood.connection()
    connection.receive()
    connection.write(BIG)
    assert connection.pending()
    connection.receive()
    connection.receive()
    assert reader.sizes == [READ_BYTES, LONG_READ_BYTES, READ_BYTES]
    flood.close()


@run
async def test_unconsumed_long_read_pauses_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    flood = Flood(monkeypatch)
    connection, reader = flood.connection()
    connection.receive()
    reader.leaves = LONG_READ_BYTES
    connection.receive()
    connection.receive()
    assert not connection._state & READ and reader.sizes == [READ_BYTES, LONG_READ_BYTES]
    assert len(await connection.read()) == LONG_READ_BYTES and connection._state & READ
    flood.close()


@run
async def test_number_of_long_readers_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Those that hold nothing make room for others; those that do, do not."""
    monkeypatch.setattr(epoll, "MAX_LONG_READERS", 2)
    flood = Flood(monkeypatch)
    pairs = [flood.connection() for _ in range(4)]
    for connection, reader in pairs[:2]:
        connection.receive()
        reader.leaves = LONG_READ_BYTES
        connection.receive()
    pairs[2][0].receive()
    pairs[2][0].receive()
    assert [reader.sizes[-1] for _, reader in pairs[:3]] == [LONG_READ_BYTES, LONG_READ_BYTES, READ_BYTES]
    await pairs[0][0].read()
    pairs[1][1].read_state = True
    await pairs[1][0].read()
    for connection, _ in pairs[2:]:
        connection.receive()
        connection.receive()
    assert [reader.sizes[-1] for _, reader in pairs[2:]] == [LONG_READ_BYTES, LONG_READ_BYTES], (
        "the first of them made room"
    )
    pairs[2][0].receive()
    assert pairs[2][1].sizes[-1] == READ_BYTES
    flood.close()


@run
async def test_returning_long_reader_is_counted_once(monkeypatch: pytest.MonkeyPatch) -> None:
    flood = Flood(monkeypatch)
    connection, reader = flood.connection()
    for most in (1 << 30, 1) * 2:
        flood.most = most
        connection.receive()
    assert reader.sizes == [READ_BYTES, 1] * 2 and flood.poll._long_readers == [connection]
    flood.close()


@run
async def test_closed_connection_is_not_counted_as_a_long_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    flood = Flood(monkeypatch)
    connection, _ = flood.connection()
    connection.attach(Eager(connection, lambda connection, data: connection.abort()))
    connection.receive()
    assert len(flood.poll._long_readers) == 0
    other, _ = flood.connection()
    other.receive()
    assert len(flood.poll._long_readers) == 1
    other.abort()
    assert len(flood.poll._long_readers) == 0
    flood.close()


@run
async def test_framed_transport_gets_no_long_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is unread there is the business of whoever takes the frames off."""
    flood = Flood(monkeypatch, long=False)
    connection, reader = flood.connection()
    connection.receive()
    connection.receive()
    assert reader.sizes == [READ_BYTES, READ_BYTES]
    flood.close()
    for url, long in (("ws://127.0.0.1:0", False), ("tcp://127.0.0.1:0", True)):
        async with serving(url=url, engine="epoll") as server:
            assert isinstance(server.listener, SocketListener) and server.listener._engine is not None
            assert bool(server.listener._engine._max_long_readers) is long


@run
async def test_reader_can_close_other_connections_within_an_iteration(
    caplog: pytest.LogCaptureFixture,
) -> None:
    connections: list[Connection] = []
    taken: list[Connection] = []

    def end_all(connection: Connection, data: bytes) -> None:
        taken.append(connection)
        for other in connections:
            other.abort()

    async with serving(engine="epoll") as server:
        pairs = [await server.pair() for _ in range(5)]
        connections += [connection for connection, _ in pairs]
        for connection in connections:
            connection.attach(Eager(connection, end_all))
        for _, sock in pairs:
            sock.send(b"x")
        await turns()
        assert len(taken) == 1
        for connection, sock in pairs:
            await connection.wait_closed()
            sock.close()
    assert caplog.records == []


@run
async def test_failing_reader_affects_no_other_connection(caplog: pytest.LogCaptureFixture) -> None:
    def fail(connection: Connection, data: bytes) -> None:
        raise RuntimeError("no")

    async with serving(engine="epoll") as server:
        first, one = await server.pair()
        second, two = await server.pair()
        with one, two:
            first.attach(Eager(first, fail))
            second.attach(Eager(second, lambda connection, data: connection.write(data)))
            await send(one, b"x")
            await send(two, b"echo")
            assert await receive(two, 4) == b"echo"
            assert await receive(one, 1) == b""
    assert [record.getMessage() for record in caplog.records] == [
        f"{first.peer.address}: unexpected error, connection dropped"
    ]


@run
async def test_connections_beyond_the_event_limit_are_all_served() -> None:
    async with serving(engine="epoll", backlog=2 * MAX_EVENTS) as server:
        pairs = [await server.pair() for _ in range(MAX_EVENTS + 50)]
        for connection, _ in pairs:
            connection.attach(Eager(connection, lambda connection, data: connection.write(data)))
        for _, sock in pairs:
            sock.send(b"x")
        for _, sock in pairs:
            assert await receive(sock, 1) == b"x"
            sock.close()


@run
async def test_epoll_watches_only_the_events_that_are_needed() -> None:
    """Reading stops at 64 KiB, at the end of the stream, and writing is watched only while it is blocked."""
    async with serving(engine="epoll", linger=FOREVER) as server:
        connection, sock = await server.pair()
        made: Any = connection
        with sock:
            assert made._state & EVENTS == select.EPOLLIN
            sending = asyncio.create_task(send(sock, BIG))
            await turns()
            assert made._state & EVENTS == 0
            assert len(await connection.read()) == READ_BYTES
            assert made._state & EVENTS == select.EPOLLIN
            assert await read_size(connection, len(BIG) - READ_BYTES) == BIG[READ_BYTES:]
            await sending
            connection.write(BIG)
            assert made._state & EVENTS == select.EPOLLIN | select.EPOLLOUT
            assert await receive(sock, len(BIG)) == BIG
            await connection.drain()
            assert made._state & EVENTS == select.EPOLLIN
            sock.shutdown(socket.SHUT_WR)
            assert await connection.read() == b""
            assert made._state & EVENTS == 0


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
@run
async def test_peer_address_survives_close_and_descriptor_reuse(host: str) -> None:
    async with serving(f"tcp://{host}:0", engine="epoll") as server:
        addresses = []
        for _ in range(2):  # the second gets the descriptor of the first
            connection, sock = await server.pair()
            with sock:
                addresses.append((connection, f"{host}:{sock.getsockname()[1]}"))
                assert connection.peer.address == addresses[-1][1]
                connection.abort()
        assert all(connection.peer.address == expected for connection, expected in addresses)


@run
async def test_close_does_not_linger_if_the_peer_has_already_closed() -> None:
    async with serving(engine="epoll", linger=FOREVER) as server:
        connection, sock = await server.pair()
        await send(sock, b"DISCONNECT")
        assert await connection.read() == b"DISCONNECT"
        sock.close()
        connection.close()
        assert connection.descriptor == -1  # type: ignore[attr-defined]
        await connection.wait_closed()


@run
async def test_the_poll_ends_with_its_last_connection() -> None:
    gc.collect()  # garbage of earlier tests may hold descriptors
    before = descriptors()
    for kept in (0, 1, 3):
        async with serving(engine="epoll") as server:
            pairs = [await server.pair() for _ in range(kept)]
            await server.listener.stop()
            for connection, sock in pairs:
                await send(sock, b"still here")
                assert await connection.read() == b"still here"
                sock.close()
                connection.close()
                await connection.wait_closed()
        assert descriptors() == before


def test_a_loop_that_ends_before_its_connections_leaves_no_descriptor_open() -> None:
    async def leave() -> None:
        loop = asyncio.get_running_loop()
        poll = EpollEngine(loop, lambda address: None, 1.0, LoopIteration(), 8 << 20)  # type: ignore[arg-type, return-value]
        for _ in range(3):
            near, far = socket.socketpair()
            far.close()
            last = poll.add(near.detach(), "")
        last.abort()

    gc.collect()  # garbage of earlier tests may hold descriptors
    before = descriptors()
    asyncio.run(leave())
    gc.collect()
    assert descriptors() == before


@run
async def test_a_descriptor_that_cannot_be_watched_is_closed(caplog: pytest.LogCaptureFixture) -> None:
    poll = EpollEngine(asyncio.get_running_loop(), lambda address: None, 1.0, LoopIteration(), 8 << 20)  # type: ignore[arg-type, return-value]
    gc.collect()  # garbage of earlier tests may hold descriptors
    before = descriptors()
    descriptor = os.open(os.devnull, os.O_RDONLY)  # no epoll takes that
    with caplog.at_level(logging.ERROR), pytest.raises(PermissionError):
        poll.add(descriptor, "")
    assert descriptors() == before
    poll.release()


@run
async def test_shared_socket_is_unregistered_at_close() -> None:
    async with serving(engine="epoll") as server:
        connection, sock = await server.pair()
        made: Any = connection
        poll, inherited = made._engine.poller, os.dup(made.descriptor)  # as a child of fork() has it
        connection.abort()
        with sock:
            await send(sock, b"x")
            await turns()
            assert poll.epoll.poll(0) == []
        os.close(inherited)


@pytest.mark.parametrize("scheme", ["tcp", "unix"])
@run_async
async def test_failed_epoll_creation_leaves_nothing_open(
    scheme: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full() -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    place = tmp_path / "socket"
    url = f"unix:{place}" if scheme == "unix" else "tcp://127.0.0.1:0"
    listener = listen(url, TransportOptions(engine="epoll"), lambda _: None)
    with monkeypatch.context() as patch:
        patch.setattr(select, "epoll", full)
        with pytest.raises(OSError, match=r"cannot listen on .*Too many open files"):
            await listener.start()
    assert not listener._sockets and not place.exists()  # type: ignore[attr-defined]
    await listener.start()
    await listener.stop()

"""The daemon's loop: the direct reader delays no other work, and only a busy fleet is moderated."""

import asyncio
import os
import select
import socket
import threading
from functools import partial

import pytest

from broker.runtime import system
from broker.transport import loop as daemon_loop
from broker.transport import poller
from broker.transport.iteration import LoopIteration
from tests.transport.eager import Eager
from tests.transport.sockets import PATIENCE, serving

pytestmark = pytest.mark.skipif(not system.has_epoll(), reason="needs epoll")

MAX_CALLS = 1000


@pytest.fixture
def loop():
    with asyncio.Runner(debug=False, loop_factory=partial(daemon_loop.new_event_loop, 250e-6)) as runner:
        yield runner.get_loop()


@pytest.fixture
def readable():
    """An epoll object that always has an event."""
    near, far = socket.socketpair()
    with near, far, select.epoll() as epoll:
        far.send(b"x")
        epoll.register(near, select.EPOLLIN)
        yield epoll


@pytest.fixture
def sleeps(monkeypatch):
    recorded = []
    monkeypatch.setattr(daemon_loop, "sleep_blocking", recorded.append)
    return recorded


def call_from_thread(loop, callback):
    thread = threading.Thread(target=loop.call_soon_threadsafe, args=(callback,))
    thread.start()
    thread.join()


def call_from_future(loop, callback):
    future = loop.create_future()
    future.add_done_callback(lambda _: callback())
    future.set_result(None)


def call_from_error_handler(loop, callback):
    loop.set_exception_handler(lambda _, report: isinstance(report["exception"], KeyError) and callback())
    raise KeyError


@pytest.mark.parametrize(
    "schedule",
    [
        lambda loop, callback: callback(),
        lambda loop, callback: loop.call_soon(callback),
        lambda loop, callback: loop.call_later(0, callback),
        call_from_thread,
        call_from_future,
        call_from_error_handler,
    ],
)
def test_work_from_a_direct_reader_runs_before_its_next_call(loop, readable, schedule):
    calls = []

    def finish():
        calls.append("work")
        loop.selector.remove_direct_reader()
        loop.stop()

    def reader(ready):
        calls.append(None)
        if len(calls) == 3:
            schedule(loop, finish)
        elif len(calls) == MAX_CALLS:
            finish()

    loop.selector.set_direct_reader(readable, reader)
    loop.run_forever()
    assert calls.index("work") == 3


@pytest.mark.parametrize("busy_sockets", [0, daemon_loop.MAX_EVENTS + 2])
@pytest.mark.parametrize("debug", [False, True])
def test_a_busy_direct_reader_leaves_timers_and_other_sockets_their_turn(
    loop, readable, sleeps, request, busy_sockets, debug
):
    for _ in range(busy_sockets):
        descriptor = os.eventfd(1)
        request.addfinalizer(partial(os.close, descriptor))
        readable.register(descriptor, select.EPOLLIN)
    loop.set_debug(debug)
    loop.selector.wakeup_interval = 10 * PATIENCE
    loop.selector.set_direct_reader(readable, lambda ready: loop.selector.delay_next_wakeup())
    near, far = socket.socketpair()
    with near, far:
        near.setblocking(False)
        loop.call_later(0.01, far.send, b"x")
        assert loop.run_until_complete(asyncio.wait_for(loop.sock_recv(near, 1), PATIENCE)) == b"x"
    loop.selector.remove_direct_reader()
    assert not sleeps, "a timer was due sooner"


def test_listeners_are_served_while_others_start_and_stop(loop):
    async def echo(server):
        connection, sock = await server.pair()
        with sock:
            sock.send(b"x")
            assert await connection.read() == b"x"

    async def overlap():
        iteration = LoopIteration()
        async with serving(engine="asyncio") as admin:
            for _ in range(2):
                assert not loop.selector.has_direct_reader
                async with serving(engine="epoll", loop_iteration=iteration) as first:
                    async with (
                        serving(engine="epoll", loop_iteration=iteration) as second,
                        serving(engine="epoll") as unrelated,
                    ):
                        for server in (admin, first, second, unrelated):
                            await echo(server)
                    assert loop.selector.has_direct_reader
                    await echo(first)
                await echo(admin)

    loop.run_until_complete(asyncio.wait_for(overlap(), PATIENCE))


@pytest.mark.parametrize(
    ("senders", "gap", "interval", "expects_reply", "is_moderated"),
    [
        (150, 100e-6, 250e-6, False, True),
        (150, 100e-6, 250e-6, True, False),
        (100, 100e-6, 250e-6, False, False),
        (2, 100e-6, 250e-6, False, False),
        (150, 1e-3, 250e-6, False, False),
        (150, 100e-6, 0, False, False),
    ],
)
def test_only_a_busy_fleet_is_moderated(
    loop, sleeps, monkeypatch, senders, gap, interval, expects_reply, is_moderated
):
    received = []
    for module in (poller, daemon_loop):
        monkeypatch.setattr(module, "monotonic", lambda: gap * len(received))
    loop.selector.wakeup_interval = interval

    async def send_in_turns():
        arrivals = asyncio.Queue()
        iteration = LoopIteration()

        def receive(_, data):
            arrivals.put_nowait(data)
            if expects_reply:
                iteration.expect_reply()

        async with serving(engine="epoll", loop_iteration=iteration) as server:
            pairs = [await server.pair() for _ in range(senders)]
            for connection, _ in pairs:
                connection.attach(Eager(connection, receive))
            for number in range(200):
                pairs[number % senders][1].send(bytes([number]))
                received.extend(await arrivals.get())
            for _, sock in pairs:
                sock.close()

    loop.run_until_complete(asyncio.wait_for(send_in_turns(), PATIENCE))
    assert received == list(range(200))
    assert bool(sleeps) == is_moderated
    assert all(seconds < interval for seconds in sleeps)

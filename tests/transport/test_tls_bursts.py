"""During a burst of connections, TLS handshakes leave the event loop."""

import asyncio
import contextlib
import ssl
import threading
import time

import pytest
import trustme

from broker.transport.handshake_thread import HandshakeThread
from tests.transport.sockets import (
    ABSENCE,
    FOREVER,
    PATIENCE,
    Tls,
    read_size,
    receive_all,
    run,
    send,
    serving,
)

pytestmark = pytest.mark.usefixtures("engine")

CA = trustme.CA()
CERTIFICATE = CA.issue_cert("localhost")
SLOW_SECONDS = 0.06  # of CPU time; one such handshake begins a burst


@pytest.fixture(autouse=True)
def clock_without_other_processes(monkeypatch):
    """On a busy machine, handshakes might never get the share of the real time that begins a burst."""
    monkeypatch.setattr("broker.transport.handshake_thread.monotonic", time.process_time)


class Handshakes:
    """A server's context that records the thread of each handshake, and can slow down or hold one."""

    def __init__(self):
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        CERTIFICATE.configure_cert(self.context)
        self.context.sni_callback = self._observe
        self.threads = []
        self.cpu_seconds = SLOW_SECONDS
        self.may_continue = threading.Event()
        self.may_continue.set()

    def _observe(self, *_):
        self.threads.append(threading.current_thread())
        until = time.thread_time() + self.cpu_seconds
        while time.thread_time() < until:
            pass
        if threading.current_thread() is not threading.main_thread():
            self.may_continue.wait(PATIENCE)

    async def hold_thread(self, server, stack):
        """Connect until a handshake is stuck outside the event loop. Return its socket."""
        self.may_continue.clear()
        stack.callback(self.may_continue.set)
        while True:
            count = len(self.threads)
            sock = stack.enter_context(await say_hello(server))
            while len(self.threads) == count:
                await asyncio.sleep(0.001)
            if self.threads[-1] is not threading.main_thread():
                return sock


def client_context():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    CA.configure_trust(context)
    return context


async def say_hello(server):
    client = Tls(client_context())
    with contextlib.suppress(ssl.SSLWantReadError):
        client.tls.do_handshake()
    sock = await server.dial()
    await send(sock, client.outgoing.read())
    return sock


async def connect_and_send(server, context, text):
    _, writer = await server.streams(context)
    writer.write(text)
    return writer


async def check_crowd(server, count):
    context = client_context()
    texts = [b"%04d" % number for number in range(count)]
    writers = await asyncio.gather(*(connect_and_send(server, context, text) for text in texts))
    assert sorted([await read_size(await server.accepted.get(), 4) for _ in texts]) == texts
    for writer in writers:
        writer.transport.abort()


@run
async def test_a_single_handshake_stays_in_the_loop():
    handshakes = Handshakes()
    async with serving("tls://127.0.0.1:0", ssl_context=handshakes.context) as server:
        await check_crowd(server, 1)
    assert handshakes.threads == [threading.main_thread()]


@run
async def test_a_burst_uses_one_thread_that_ends_with_the_listener():
    handshakes = Handshakes()
    handshakes.cpu_seconds = 0.001
    async with serving("tls://127.0.0.1:0", ssl_context=handshakes.context) as server:
        await check_crowd(server, 150)
    (thread,) = set(handshakes.threads) - {threading.main_thread()}
    thread.join(PATIENCE)
    assert not thread.is_alive()


@run
async def test_the_loop_takes_over_from_a_thread_that_makes_no_progress():
    handshakes = Handshakes()
    async with serving("tls://127.0.0.1:0", ssl_context=handshakes.context) as server:
        with contextlib.ExitStack() as stack:
            await handshakes.hold_thread(server, stack)
            handshakes.cpu_seconds = 0.002
            await check_crowd(server, 40)


@pytest.mark.parametrize("ending", ["timeout", "stop"])
@run
async def test_a_handshake_can_end_while_the_thread_works_on_it(ending, caplog):
    handshakes = Handshakes()
    seconds = 2 if ending == "timeout" else FOREVER
    async with serving(
        "tls://127.0.0.1:0", ssl_context=handshakes.context, handshake_timeout=seconds
    ) as server:
        with contextlib.ExitStack() as stack:
            sock = await handshakes.hold_thread(server, stack)
            if ending == "stop":
                await server.listener.stop()
            assert await receive_all(sock) == b""
    await asyncio.to_thread(handshakes.threads[-1].join, PATIENCE)
    assert server.accepted.empty()
    assert [record for record in caplog.records if record.levelname in ("WARNING", "ERROR")] == []


@run
async def test_a_refusal_in_the_thread_still_sends_its_alert():
    handshakes = Handshakes()
    observe = handshakes.context.sni_callback

    def refuse(*arguments):
        observe(*arguments)
        return ssl.ALERT_DESCRIPTION_ACCESS_DENIED

    handshakes.context.sni_callback = refuse
    async with serving("tls://127.0.0.1:0", ssl_context=handshakes.context) as server:
        while len(set(handshakes.threads)) < 2:
            with await say_hello(server) as sock:
                assert (await receive_all(sock))[-2:] == bytes([2, ssl.ALERT_DESCRIPTION_ACCESS_DENIED])


@run
async def test_a_burst_is_served_if_no_thread_can_start(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    handshakes = Handshakes()
    async with serving("tls://127.0.0.1:0", ssl_context=handshakes.context) as server:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            await check_crowd(server, 3)
    assert set(handshakes.threads) == {threading.main_thread()}


@run
async def test_no_connection_is_accepted_while_the_thread_is_behind(monkeypatch):
    is_behind = True
    monkeypatch.setattr(HandshakeThread, "is_behind", lambda thread: is_behind)
    handshakes = Handshakes()
    async with serving("tls://127.0.0.1:0", ssl_context=handshakes.context) as server:
        connecting = asyncio.create_task(check_crowd(server, 1))
        await asyncio.sleep(ABSENCE)
        assert handshakes.threads == []
        is_behind = False
        await connecting

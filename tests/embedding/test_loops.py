"""Where the broker makes the event loop, it shares wake-ups, and the program's own work goes on as usual."""

import asyncio
import signal
import socket
import threading
from urllib.parse import urlsplit

import pytest

from broker import BackgroundBroker, Broker, Capacity, Config, loop_factory
from broker.runtime import system
from broker.transport import loop as loops
from tests.support.tools import require_module

pytestmark = pytest.mark.skipif(not system.has_epoll(), reason="needs epoll")

WITH_POLICIES = pytest.mark.skipif(
    not hasattr(asyncio, "set_event_loop_policy"), reason="this Python has no policies"
)
CONFIG = Config(capacity=Capacity(wakeup_interval=0.004))
LISTEN = "tcp://127.0.0.1:0"
CONNECT = b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01p"


def with_run(work):
    results = []

    class Program(Broker):
        async def serve(self):
            async with self:
                results.append(await work(self))

    Program(CONFIG, listen=LISTEN).run()
    return results[0]


def in_background(work):
    with BackgroundBroker(CONFIG, listen=LISTEN) as broker:
        return broker._thread.call(lambda: work(broker.broker))


def with_factory(work):
    async def main():
        async with Broker(CONFIG, listen=LISTEN) as broker:
            return await work(broker)

    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(main())


async def use_the_loop(broker):
    """Use a socket, a timer, a thread and a subprocess, and return the loop."""
    reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(broker.addresses[0]).port)
    writer.write(CONNECT)
    assert await reader.readexactly(4) == b"\x20\x02\0\0"
    assert await asyncio.sleep(0.001, "timer") == "timer"
    assert await asyncio.to_thread(str, 1) == "1"
    child = await asyncio.create_subprocess_exec("echo", "child", stdout=asyncio.subprocess.PIPE)
    assert await child.communicate() == (b"child\n", None)
    writer.close()
    await writer.wait_closed()
    return asyncio.get_running_loop()


@pytest.mark.parametrize("host", [with_run, in_background, with_factory])
def test_the_program_works_on_the_loop_that_shares_wakeups(host):
    async def work(broker):
        selector = (await use_the_loop(broker)).selector
        return selector.has_direct_reader, selector.wakeup_interval

    assert host(work) == (True, 0.004)


@WITH_POLICIES
def test_a_policy_of_the_program_is_respected():
    class OwnLoop(asyncio.SelectorEventLoop):
        pass

    class Policy(asyncio.DefaultEventLoopPolicy):
        def new_event_loop(self):
            return OwnLoop()

    asyncio.set_event_loop_policy(Policy())
    try:
        assert type(with_run(use_the_loop)) is OwnLoop
        assert not isinstance(in_background(use_the_loop), loops.DaemonLoop)
    finally:
        asyncio.set_event_loop_policy(None)


@WITH_POLICIES
@pytest.mark.parametrize("host", [with_run, in_background, with_factory])
def test_subprocesses_work_under_the_policy_of_uvloop(host):
    async def work(broker):
        await use_the_loop(broker)
        with pytest.raises(FileNotFoundError):
            await asyncio.create_subprocess_exec("/no/such/program")
        failing = await asyncio.create_subprocess_shell("exit 3")
        sleeping = await asyncio.create_subprocess_exec("sleep", "60")
        sleeping.kill()
        return await failing.wait(), await sleeping.wait()

    asyncio.set_event_loop_policy(require_module("uvloop").EventLoopPolicy())
    try:
        assert host(work) == (3, -signal.SIGKILL)
    finally:
        asyncio.set_event_loop_policy(None)


@pytest.mark.parametrize("descriptor_limit", [loops.FD_SETSIZE, 0])
@pytest.mark.parametrize("source", ["socket", "thread", "signal"])
def test_input_of_the_program_ends_the_pause_between_wakeups(monkeypatch, source, descriptor_limit):
    monkeypatch.setattr(loops, "FD_SETSIZE", descriptor_limit)

    async def main(near, far):
        loop = asyncio.get_running_loop()
        arrived = asyncio.Event()
        loop.add_reader(near, arrived.set)
        loop.add_signal_handler(signal.SIGUSR1, arrived.set)
        senders = {
            "socket": lambda: far.send(b"x"),
            "thread": lambda: loop.call_soon_threadsafe(arrived.set),
            "signal": lambda: signal.raise_signal(signal.SIGUSR1),
        }
        # Without sweeps, no timer ends the pause.
        async with Broker(Config(capacity=Capacity(sweep_interval=0)), listen=LISTEN):
            loop.selector.wakeup_interval = 30
            loop.selector.delay_next_wakeup()
            began = loop.time()
            sender = threading.Timer(0.02, senders[source])
            sender.start()
            await arrived.wait()
            sender.join()
            loop.selector.end_delay()
            assert loop.time() - began < 29

    near, far = socket.socketpair()
    with near, far, asyncio.Runner(debug=False, loop_factory=loop_factory) as runner:
        runner.run(main(near, far))

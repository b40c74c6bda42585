"""A forked child neither stops the broker nor keeps its ports, connections and locks."""

import asyncio
import multiprocessing
import socket
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor

import pytest

from broker import Broker, BrokerError, MessageLog
from broker.testing import MqttBroker
from tests.support.peer import run_async
from tests.support.ports import free_port

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")

FORK = multiprocessing.get_context("fork")
CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01a"

TERMINATES_CHILDREN = """
import asyncio, multiprocessing, os, signal, time
from broker import HookBase

fork = multiprocessing.get_context("fork")

def use_children():
    for _ in range(5):
        child = fork.Process(target=time.sleep, args=[60])
        child.start()
        child.terminate()
        child.join()
        assert child.exitcode == -signal.SIGTERM
    with fork.Pool(2) as pool:
        assert pool.map(abs, [-1, -2]) == [1, 2]

class Forks(HookBase):
    async def init(self, broker):
        self.task = asyncio.create_task(self.work(broker))

    async def work(self, broker):
        try:
            while not broker.addresses:
                await asyncio.sleep(0.01)
            use_children()
            await asyncio.to_thread(use_children)
            await asyncio.sleep(0.1)
            print("survived with", len(broker.addresses), "listener")
        finally:
            os.kill(os.getpid(), signal.SIGTERM)
"""
EMBEDDED = "from broker import Broker; from forking import Forks; Broker(hooks=Forks(), listen='0').run()"


@pytest.fixture
def start_child():
    child = FORK.Process(target=time.sleep, args=[300])
    yield child.start
    child.kill()
    child.join()


@pytest.mark.parametrize(
    "arguments",
    [["-c", EMBEDDED], ["-m", "broker", "-p", "0", "--hook", "forking:Forks", "--set", "store.path=b.db"]],
    ids=["run", "daemon"],
)
def test_terminating_a_child_does_not_stop_the_broker(arguments, tmp_path):
    (tmp_path / "forking.py").write_text(TERMINATES_CHILDREN)
    output = subprocess.check_output([sys.executable, *arguments], cwd=tmp_path, text=True, timeout=120)
    assert "survived with 1 listener" in output


@run_async
async def test_new_broker_starts_while_a_pool_is_kept(tmp_path):
    listen = [f"tcp://127.0.0.1:{free_port()}", f"unix:{tmp_path}/s"]
    with ProcessPoolExecutor(1, FORK) as pool:
        for number in range(2):
            hook = MessageLog(tmp_path / "log")
            async with Broker(listen=listen, store=tmp_path / "b.db", hooks=hook):
                assert await asyncio.wrap_future(pool.submit(abs, -number)) == number


@pytest.mark.parametrize("engine", ["auto", "asyncio"])
def test_kit_drops_and_restarts_beside_a_child(engine, start_child):
    with (
        MqttBroker({"transport.engine": engine}, timeout=20) as kit,
        socket.create_connection((kit.host, kit.port), timeout=20) as client,
    ):
        client.sendall(CONNECT)
        assert client.recv(4) == b"\x20\x02\x00\x00"
        start_child()
        kit.drop_connection()
        assert client.recv(1) == b""
        kit.restart()


def test_calls_in_a_child_raise_and_leave_the_broker_running():
    def in_child():
        for call in (
            lambda: asyncio.run(broker.publish("a")),
            lambda: asyncio.run(broker.start()),
            lambda: asyncio.run(anext(messages)),
            lambda: broker.subscribe("a"),
            lambda: broker.clients,
            lambda: kit.publish("a"),
        ):
            with pytest.raises(BrokerError, match="runs in another process"):
                call()
        asyncio.run(broker.stop())
        kit.stop()

    with MqttBroker() as kit:
        broker = kit.broker
        messages = broker.subscribe("a")
        child = FORK.Process(target=in_child, daemon=True)
        child.start()
        child.join(60)
        assert child.exitcode == 0
        kit.publish("a", "still here")
        assert asyncio.run(anext(messages)).payload == b"still here"

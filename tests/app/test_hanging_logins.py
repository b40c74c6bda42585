"""A call of the login function that does not return."""

import asyncio
import signal
import subprocess
import sys
import threading
import time

import pytest

from broker import Auth, Capacity, Config
from broker.packet.packets import Connect
from tests.app.support import problems
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.process import ROOT, WAIT
from tests.support.waiting import until

BUSY = 0x89


class Users:
    """A login function. Calls for a name that begins with `stuck` wait until `released` is set."""

    def __init__(self, is_hashing):
        self._is_hashing = is_hashing
        self.released = threading.Event()
        self.stuck = []

    def check(self, user_name):
        if user_name.startswith("stuck"):
            self.stuck.append(user_name)
            self.released.wait(120)
        ends_at = time.thread_time() + 0.05 * self._is_hashing
        while time.thread_time() < ends_at:
            pass
        return True


@pytest.fixture(params=[True, False], ids=["hashing", "waiting"])
def users(request):
    users = Users(is_hashing=request.param)
    users.turns = 1 if request.param else 4
    yield users
    users.released.set()


def make_broker(users, hook_timeout):
    broker = memory_broker(
        config=Config(auth=Auth(hash_threads=1), capacity=Capacity(hook_timeout=hook_timeout))
    )
    broker.login(users.check)
    return broker


async def log_in(broker, user_name, client_id=""):
    return (await Peer(broker).connect(client_id, user_name=user_name)).reason_code


@run_async
async def test_hanging_call_costs_one_login(users, caplog):
    async with make_broker(users, hook_timeout=2) as broker:
        assert await log_in(broker, "ann") == 0
        stuck = [asyncio.create_task(log_in(broker, "stuck")) for _ in range(users.turns)]
        await until(lambda: len(users.stuck) == users.turns)
        assert await asyncio.gather(*(log_in(broker, "ann") for _ in range(3))) == [0] * 3
        assert await asyncio.gather(*stuck) == [BUSY] * users.turns
        assert caplog.text.count("the login function check has not returned") == users.turns
        assert "the login function check has not returned" in problems(broker)
        users.released.set()
        await until(lambda: not problems(broker))


@run_async
async def test_fleet_with_one_user_name_outlasts_the_calls_that_a_failover_leaves_hanging():
    released = threading.Event()
    stuck = []
    broker = memory_broker(Config(capacity=Capacity(hook_timeout=2)))

    @broker.login
    def check(client_id):
        if client_id.startswith("stuck"):
            stuck.append(client_id)
            released.wait(120)
        return True

    try:
        async with broker:
            assert await log_in(broker, "fleet", "pump") == 0
            await asyncio.gather(*(log_in(broker, "fleet", f"stuck-{number}") for number in range(4)))
            await until(lambda: f"such calls: {len(stuck)};" in problems(broker))
            assert await log_in(broker, "fleet", "valve") == 0
            released.set()
    finally:
        released.set()


@pytest.mark.parametrize(("client_id", "thread_count"), [("pump", 1), ("", 5)])
@run_async
async def test_device_that_keeps_trying_locks_nobody_out(users, client_id, thread_count):
    async with make_broker(users, hook_timeout=0.4) as broker:
        while len(users.stuck) < thread_count:
            assert await log_in(broker, "stuck", client_id) == BUSY
        await until(lambda: f"such calls: {thread_count};" in problems(broker))
        for _ in range(10):
            assert await log_in(broker, "stuck", client_id) == BUSY
        assert len(users.stuck) == thread_count
        while await log_in(broker, "ann"):
            pass
        users.released.set()
        while await log_in(broker, "stuck", client_id):
            pass


@run_async
async def test_table_lock_holds_few_connections(users):
    async with make_broker(users, hook_timeout=0.4) as broker:
        await log_in(broker, "ann")
        while len(users.stuck) < 9:
            names = [f"stuck-{len(users.stuck)}-{number}" for number in range(8)]
            assert set(await asyncio.gather(*(log_in(broker, each) for each in names))) == {BUSY}
        assert await log_in(broker, "stuck") == BUSY
        assert len(users.stuck) == 9
        await until(lambda: "(such calls: 9; with 9, all logins are refused)" in problems(broker))
        users.released.set()
        await until(lambda: not problems(broker))
        while await log_in(broker, "ann"):
            pass


@run_async
async def test_client_that_is_gone_keeps_its_turn(users):
    """Otherwise a guesser could have any number of passwords hashed at once."""
    async with make_broker(users, hook_timeout=600) as broker:
        assert await log_in(broker, "ann") == 0
        for _ in range(users.turns + 2):
            peer = Peer(broker)
            peer.send(Connect("", peer.version, user_name="stuck"))
            await asyncio.sleep(0.05)
            peer.drop()
        await until(lambda: len(users.stuck) >= users.turns)
        assert len(users.stuck) == users.turns
        users.released.set()
        assert await log_in(broker, "ann") == 0


PROGRAM = """
import threading
from broker import Broker, Capacity, Config

broker = Broker(Config(capacity=Capacity(grace_time=0.1)), listen="tcp://127.0.0.1:0")

@broker.login
def login():
    print("called", flush=True)
    threading.Event().wait()

def connect():
    import socket, time
    while not broker.addresses or broker.addresses[0].endswith(":0"):
        time.sleep(0.01)
    with socket.create_connection(("127.0.0.1", int(broker.addresses[0].rpartition(":")[2]))) as device:
        device.sendall(bytes.fromhex("100d00044d5154540402003c000161"))
        device.recv(1)

threading.Thread(target=connect, daemon=True).start()
broker.run()
"""


def test_sigterm_ends_the_process_although_a_call_hangs():
    with subprocess.Popen([sys.executable, "-c", PROGRAM], cwd=ROOT, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b"called\n"
            process.send_signal(signal.SIGTERM)
            assert process.wait(WAIT) == 0
        finally:
            process.kill()

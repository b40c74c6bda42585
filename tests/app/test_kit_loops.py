"""In the test kit, coroutines run in the event loop in which they run in production."""

import asyncio
from contextlib import asynccontextmanager
from contextvars import ContextVar

import pytest
from paho.mqtt import publish

from broker import Broker, HookBase, LoginHook, Message, RemoteBroker, Router
from broker.testing import MqttBroker
from tests.support.peer import SocketPeer, run_async
from tests.support.postgresql import run_postgresql
from tests.support.waiting import until

KINDS = pytest.mark.parametrize("kind", [Broker, RemoteBroker])


@pytest.mark.full
@KINDS
def test_handler_uses_the_asyncpg_pool_of_fastapis_lifespan(kind):
    import asyncpg
    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    broker = kind()

    @asynccontextmanager
    async def lifespan(app):
        async with asyncpg.create_pool(database.url, min_size=1, max_size=3) as app.state.pool, broker:
            yield

    app = FastAPI(lifespan=lifespan)

    @app.get("/sum")
    async def add_up():
        return await app.state.pool.fetchval("SELECT sum(n) FROM reading")

    @broker.on("d/+")
    async def save(number: int):
        await app.state.pool.execute("INSERT INTO reading VALUES ($1)", number)

    with run_postgresql() as database, MqttBroker(app=broker, timeout=30) as mqtt:
        database.query("CREATE TABLE reading (n integer)")
        for total in (190, 380):
            with TestClient(app) as client:
                for number in range(20):
                    mqtt.publish(f"d/{number}", number, qos=1)
                mqtt.wait_for_handlers()
                assert client.get("/sum").json() == total


@KINDS
@run_async
async def test_coroutine_runs_and_is_cancelled_in_the_loop_that_enters_the_broker(kind):
    broker = kind()
    loops = []

    @broker.on("t", timeout=30, attempts=1)
    async def save(seconds: int):
        loops.append(asyncio.get_running_loop())
        try:
            await asyncio.sleep(seconds)
        finally:
            await broker.publish("ended", seconds, qos=1)

    async with MqttBroker(app=broker, allow_hook_errors=True, timeout=30) as mqtt:
        async with broker:
            await mqtt.publish("t", 600)
            await until(lambda: loops)
            await mqtt.clock.advance(31)
            await mqtt.expect("ended", "600")
            await mqtt.publish("t", 0)
        assert loops == [asyncio.get_running_loop()] * 2


@run_async
async def test_router_is_tested_alone_with_a_sender():
    router = Router()
    seen = []

    @router.on("t")
    async def save(message: Message):
        seen.append((message.user_name, message.client_id, asyncio.get_running_loop()))

    for user_name in ("ann", None):
        async with MqttBroker(app=router, timeout=30) as mqtt:
            await mqtt.publish("t", user_name=user_name, client_id="pump")
            await mqtt.wait_for_handlers()
    assert seen == [(each, "pump", asyncio.get_running_loop()) for each in ("ann", None)]


@pytest.mark.full
@pytest.mark.parametrize("owner", ["init", "lifespan"])
def test_hooks_logins_and_handlers_share_an_asyncpg_pool(owner):
    import asyncpg
    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    class Users(LoginHook):
        async def open(self, caller):
            if caller == owner:
                self.pool = await asyncpg.create_pool(database.url, min_size=1, max_size=3)

        async def close(self, caller):
            if caller == owner:
                await asyncio.wait_for(self.pool.close(), 10)

        async def init(self, broker):
            await self.open("init")

        async def stop(self):
            await self.close("init")

        async def authenticate(self, client, packet):
            return await self.pool.fetchval("SELECT $1 = 'ann'", client.user_name)

    users = Users()
    broker = Broker(hooks=users)

    @asynccontextmanager
    async def lifespan(app):
        await users.open("lifespan")
        async with broker:
            yield
        await users.close("lifespan")

    app = FastAPI(lifespan=lifespan)

    @app.get("/sum")
    async def add_up():
        return await users.pool.fetchval("SELECT sum(n) FROM reading")

    @broker.on("d/+")
    async def save(number: int):
        await users.pool.execute("INSERT INTO reading VALUES ($1)", number)

    with run_postgresql() as database, MqttBroker(app=broker, timeout=30) as mqtt:
        database.query("CREATE TABLE reading (n integer)")
        for total in (190, 380):
            with TestClient(app) as client:
                messages = [(f"d/{number}", number, 1, False) for number in range(20)]
                publish.multiple(messages, mqtt.host, mqtt.port, auth={"username": "ann"})
                mqtt.wait_for_handlers()
                assert client.get("/sum").json() == total
                mqtt.restart()


USER = ContextVar("user")


class Pooled(LoginHook):
    """Fails, as a connection pool does, if it is used while closed or outside the loop that opened it."""

    def __init__(self):
        self.loop = None
        self.uses = []

    async def use(self, name):
        await asyncio.sleep(0)
        assert asyncio.get_running_loop() is self.loop
        self.uses.append(name)

    async def init(self, broker):
        assert self.loop is None
        self.loop = asyncio.get_running_loop()
        self.notes = broker.notes("pooled")
        self.queue = asyncio.Queue()
        self.workers = [
            asyncio.create_task(self.read_queue()),
            asyncio.create_task(self.read_subscription(broker.subscribe("t"))),
        ]

    async def read_queue(self):
        while True:
            await self.use(await self.queue.get())

    async def read_subscription(self, subscription):
        async for _ in subscription:
            await self.use("subscription")

    async def stop(self):
        await self.use("stop")
        self.loop = None

    async def authenticate(self, client, packet):
        await self.use("login")
        self.notes.put("seen", b"yes")
        USER.set("ann")
        return True

    def on_publish(self, client, message):
        self.queue.put_nowait("queue")
        self.task = asyncio.create_task(self.use("task"))

    async def on_disconnect(self, client, reason, text):
        await self.use(f"{USER.get()} left")


def make_pooled_broker():
    hook = Pooled()
    broker = Broker(hooks=hook)

    @broker.on("t")
    async def save():
        await hook.use("handler")

    return hook, broker


def visit(mqtt, hook):
    hook.uses.clear()
    publish.single("t", qos=1, hostname=mqtt.host, port=mqtt.port)
    expected = ["ann left", "handler", "login", "queue", "subscription", "task"]
    mqtt.wait_until(lambda: sorted(hook.uses) == expected)


@pytest.mark.parametrize("has_store", [False, True])
def test_hooks_share_the_loop_of_the_handlers_before_in_and_after_a_test_client(has_store, tmp_path):
    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    hook, broker = make_pooled_broker()

    @asynccontextmanager
    async def lifespan(app):
        async with broker:
            assert hook.loop is asyncio.get_running_loop()
            yield

    settings = {"store.path": str(tmp_path / "broker.db")} if has_store else {}
    with MqttBroker(settings, app=broker, timeout=30) as mqtt:
        for _ in range(2):
            visit(mqtt, hook)
            with TestClient(FastAPI(lifespan=lifespan)):
                visit(mqtt, hook)
                mqtt.restart()
                visit(mqtt, hook)
    assert hook.loop is None
    assert "init" not in vars(hook)


@pytest.mark.parametrize("is_debugging", [False, True])
@run_async
async def test_asyncio_test_keeps_its_clients_and_its_blocking_calls(is_debugging):
    asyncio.get_running_loop().set_debug(is_debugging)
    hook, broker = make_pooled_broker()
    async with MqttBroker(app=broker, timeout=30) as mqtt:
        early = await SocketPeer.open(mqtt.port)
        await early.connect("early")
        async with broker:
            await early.expect_nothing()
            hook.uses.clear()
            with mqtt.offline():
                assert hook.uses == ["ann left", "stop"]
            assert hook.loop is asyncio.get_running_loop()
            await asyncio.to_thread(visit, mqtt, hook)
        early.drop()


@run_async
async def test_cancelled_serve_gives_the_hooks_back():
    hook, broker = make_pooled_broker()
    async with MqttBroker(app=broker, timeout=30) as mqtt:
        serving = asyncio.create_task(broker.serve())
        await until(lambda: hook.loop is asyncio.get_running_loop())
        serving.cancel()
        await asyncio.wait([serving])
        assert hook.loop is not asyncio.get_running_loop()
        await asyncio.to_thread(visit, mqtt, hook)


@run_async
async def test_blocking_client_in_the_applications_loop_is_served():
    class Shout(HookBase):
        async def on_publish_received(self, client, message):
            return message.with_(payload=message.payload.upper())

    broker = Broker(hooks=Shout())
    async with MqttBroker(app=broker, timeout=30) as mqtt, broker:
        publish.single("t", "hello", qos=1, hostname=mqtt.host, port=mqtt.port)
        await mqtt.expect("t", "HELLO")

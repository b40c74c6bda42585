"""In the test kit, coroutines run in the event loop in which they run in production."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from broker import Broker, Message, RemoteBroker, Router
from broker.testing import MqttBroker
from tests.support.peer import run_async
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

"""Bursts of calls to an application that is slow, full or restarting."""

import asyncio
import json
from collections import Counter
from contextlib import asynccontextmanager

import jwt
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from broker import Capacity
from broker.cable import Controller
from tests.auth.support import problems
from tests.cable.support import SECRET, serve
from tests.support.peer import run_async
from tests.support.ports import free_port
from tests.support.waiting import until

PATIENT = 30  # a `cable.rpc_timeout` that no test reaches


class Application:
    """Accepts everything. While `open` is clear, calls are noted but not answered."""

    def __init__(self):
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.calls = []
        self.ended_subscriptions = []  # those that `disconnect` calls have listed
        self.statuses = []  # HTTP errors for the next calls
        self.seconds = 0
        self.open = asyncio.Event()
        self.open.set()

    def running(self):
        return RawTestServer(self._handle, host="127.0.0.1", port=self.port)

    async def _handle(self, request):
        body = await request.json()
        name = body.get("command") or request.path[1:]
        if self.statuses:
            return web.Response(status=self.statuses.pop(0))
        self.calls.append(name)
        self.ended_subscriptions += body.get("subscriptions", ())
        await self.open.wait()
        await asyncio.sleep(self.seconds)
        identifier = body.get("identifier")
        frame = {
            "connect": {"type": "welcome"},
            "subscribe": {"type": "confirm_subscription", "identifier": identifier},
            "message": {"identifier": identifier, "message": "done"},
        }.get(name)
        return web.json_response({"status": 1, "transmissions": frame and [json.dumps(frame)]})


@asynccontextmanager
async def behind_application(**settings):
    app = Application()
    settings = {"rpc_concurrency": 1, "rpc_timeout": PATIENT} | settings
    async with app.running(), serve(rpc_url=app.url, **settings) as server:
        try:
            yield app, server
        finally:
            app.open.set()


def gauge(server, name):
    return server.broker.cable._service.gauges()[f"cable/{name}"]


async def waiting(server, count):
    await until(lambda: gauge(server, "calls/waiting") == count)


async def occupy_slot(app, client):
    app.calls.clear()
    app.open.clear()
    client.send("message", "A", data="{}")
    await until(lambda: app.calls)


@pytest.mark.full
@run_async
async def test_bursts_that_outlast_the_timeout_reach_the_application():
    async with behind_application(rpc_concurrency=5, rpc_timeout=3) as (app, server):
        app.seconds = 0.1
        clients = await asyncio.gather(*(server.subscriber("A") for _ in range(200)))
        for client in clients:
            client.send("message", "A", data="{}")
        assert [await client.take(1) for client in clients] == [["done"]] * 200
        await asyncio.gather(*(client.close() for client in clients))
        await until(lambda: len(app.calls) == 800)
        assert set(Counter(app.calls).values()) == {200}


@run_async
async def test_clients_beyond_the_bound_are_told_and_the_kinds_take_turns(caplog):
    async with behind_application(rpc_queue_size=2) as (app, server):
        first, *acting, refused = [await server.subscriber("A") for _ in range(4)]
        leaving = [await server.connect() for _ in range(3)]
        await occupy_slot(app, first)
        for client in leaving:
            await client.close()
        for client in acting:
            client.send("message", "A", data="{}")
        arriving = [await server.connect(greeted=False) for _ in range(2)]
        await waiting(server, 7)
        refused.send("message", "A", data="{}")
        assert await refused.close_code() == 1013
        assert await (await server.connect(greeted=False)).close_code() == 1013
        assert "cable.rpc_queue_size" in caplog.text
        assert gauge(server, "errors/unsent") == 2
        await waiting(server, 8)
        app.open.set()
        assert [await client.take(1) for client in acting + arriving] == [["done"]] * 2 + [["welcome"]] * 2
        await until(lambda: app.calls.count("disconnect") == 4)
        assert sorted(app.calls[1:4]) == ["connect", "disconnect", "message"]
        assert (await server.connect(f"sid={refused.sid}")).first["restored_ids"] == ["A"]


@pytest.mark.parametrize("polite", [True, False])
@run_async
async def test_connect_of_a_client_that_gave_up_is_discarded(polite):
    async with behind_application() as (app, server):
        await occupy_slot(app, await server.subscriber("A"))
        impatient, eager = [await server.connect(greeted=False) for _ in range(2)]
        await waiting(server, 2)
        eager.send("subscribe", "B")
        if polite:
            await impatient.close()
        else:
            impatient.socket.abort()
        await waiting(server, 1)
        app.open.set()
        assert await eager.take(2) == ["welcome", "confirm_subscription"]
        assert app.calls == ["message", "connect", "subscribe"]


@run_async
async def test_connects_give_way_to_late_subscribes():
    async with behind_application() as (app, server):
        first = await server.subscriber("A")
        clients = [await server.connect() for _ in range(3)]
        await occupy_slot(app, first)
        arriving = await server.connect(greeted=False)
        for client in clients:
            client.send("subscribe", "A")
        await waiting(server, 4)
        await asyncio.sleep(0.3)
        app.open.set()
        assert await arriving.take(1) == ["welcome"]
        assert app.calls == ["message", "subscribe", "subscribe", "subscribe", "connect"]


@run_async
async def test_waiting_disconnect_does_not_count_as_a_connection():
    sections = {"capacity": Capacity(maximum_connections=2)}
    async with behind_application(sections=sections) as (app, server):
        old = await server.connect()
        await occupy_slot(app, await server.subscriber("A"))
        await old.close()
        await waiting(server, 1)
        new = await server.connect(f"sid={old.sid}", greeted=False)
        await waiting(server, 2)
        app.open.set()
        assert (await new.receive())["restored"]


@run_async
async def test_unsent_subscribes_are_discarded_and_the_sent_one_is_ended():
    async with behind_application() as (app, server):
        client = await server.connect()
        app.open.clear()
        for number in range(30):
            client.send("subscribe", str(number))
        await until(lambda: "subscribe" in app.calls)
        await client.close()
        app.open.set()
        await until(lambda: "disconnect" in app.calls)
        assert app.calls == ["connect", "subscribe", "disconnect"]
        assert app.ended_subscriptions == ["0"]


@run_async
async def test_subscribes_and_unsubscribes_pair_up():
    async with behind_application() as (app, server):
        client = await server.connect()
        app.open.clear()
        for command in ("subscribe", "unsubscribe") * 2 + ("subscribe",):
            client.send(command, "A")
        assert await client.drain() == []
        app.open.set()
        assert await client.take(1) == ["confirm_subscription"]
        await client.close()
        await until(lambda: "disconnect" in app.calls)
        assert app.calls == ["connect", "subscribe", "unsubscribe", "subscribe", "disconnect"]
        assert app.ended_subscriptions == ["A"]


@run_async
async def test_python_controller_hears_of_an_unsubscribe_before_the_next_subscribe():
    calls = []
    answer = asyncio.Event()

    class Slow(Controller):
        async def subscribe(self, channel):
            calls.append("subscribe")
            await answer.wait()

        async def unsubscribe(self, channel):
            calls.append("unsubscribe")

    async with serve(controller=Slow()) as server:
        client = await server.connect()
        for command in ("subscribe", "unsubscribe", "subscribe"):
            client.send(command, "A")
        assert await client.drain() == []
        answer.set()
        assert await client.take(1) == ["confirm_subscription"]
        assert calls == ["subscribe", "unsubscribe", "subscribe"]


@run_async
async def test_actions_and_disconnects_wait_for_a_restarting_application(caplog):
    app = Application()
    async with serve(rpc_url=app.url, rpc_timeout=PATIENT) as server:
        async with app.running():
            staying, leaving = [await server.subscriber("A") for _ in range(2)]
        await staying.drain()  # by now the broker has seen its idle connections end
        staying.send("message", "A", data="{}")
        await leaving.close()
        await until(lambda: "cannot reach cable.rpc_url" in caplog.text and problems(server.broker))
        async with app.running():
            assert await staying.take(1) == ["done"]
            assert problems(server.broker) == []
            await staying.close()
            await until(lambda: app.calls.count("disconnect") == 2)


@run_async
async def test_busy_proxy_closes_the_client_and_its_disconnect_is_repeated():
    async with behind_application() as (app, server):
        client = await server.subscriber("A")
        app.statuses = [502, 503]
        client.send("unsubscribe", "A")
        assert await client.close_code() == 1013
        await until(lambda: app.ended_subscriptions == ["A"])


@pytest.mark.full
@run_async
async def test_waiting_is_limited():
    """Nothing listens at the URL. A token stands in for `connect`."""
    settings = {"secret": SECRET, "rpc_url": Application().url, "rpc_timeout": 1, "rpc_concurrency": 1}
    async with serve(sections={"capacity": Capacity(grace_time=0.1)}, **settings) as server:
        assert await (await server.connect(greeted=False)).close_code() == 1011
        for _ in range(2):  # the second one gets no turn, because the first one's disconnect keeps the slot
            client = await server.connect(f"jid={jwt.encode({'ext': 'ada'}, SECRET)}")
            client.send("subscribe", "A")
            assert await client.close_code() == 1013
        assert gauge(server, "errors/unsent") == 2


@run_async
async def test_disconnects_that_a_stop_cuts_off_are_logged(caplog):
    async with behind_application(sections={"capacity": Capacity(grace_time=0.1)}) as (app, server):
        clients = [await server.connect() for _ in range(3)]
        app.open.clear()
        for client in clients:
            await client.close()
        await waiting(server, 2)
        await server.broker.stop()
    assert "stopped with 3 disconnect calls unfinished" in caplog.text

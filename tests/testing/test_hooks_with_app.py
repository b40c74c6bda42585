"""With `start_hooks_with_app`, hooks have the life that they have in production."""

import asyncio
import socket
import sqlite3
from contextlib import asynccontextmanager

import pytest
from paho.mqtt import publish

from broker import BackgroundBroker, Broker, BrokerError, HookBase, RemoteBroker, Router
from broker.testing import MqttBroker
from tests.support.peer import SocketPeer, run_async


class ClosesItsClient(HookBase):
    def __init__(self):
        self.is_open = True
        self.count = 0

    async def init(self, broker):
        self.loop = asyncio.get_running_loop()

    async def on_publish(self, client, message):
        assert self.is_open and self.loop is asyncio.get_running_loop()
        self.count += 1

    async def stop(self):
        self.is_open = False


class BindsItsLoop(ClosesItsClient):
    """Like a hook that creates an `aiohttp.ClientSession` in a plain `init`."""

    def init(self, broker):
        self.loop = asyncio.get_running_loop()


class UsesSqlite(HookBase):
    def init(self, broker):
        self.database = sqlite3.connect(":memory:")
        self.database.execute("CREATE TABLE seen (topic)")

    def on_publish(self, client, message):
        self.database.execute("INSERT INTO seen VALUES (?)", [message.topic])

    def stop(self):
        [self.count] = self.database.execute("SELECT count(*) FROM seen").fetchone()
        self.database.close()


class AwaitsItsTask(HookBase):
    def init(self, broker):
        self.task = asyncio.create_task(self.work())
        self.queue = asyncio.Queue()
        self.count = 0

    async def work(self):
        while await self.queue.get():
            self.count += 1

    def on_publish(self, client, message):
        self.queue.put_nowait(True)

    async def stop(self):
        self.queue.put_nowait(False)
        await self.task


class Events(HookBase):
    def __init__(self):
        self.seen = []
        self.failures = []

    async def init(self, broker):
        self.seen.append("init")
        if self.failures:
            raise self.failures.pop()

    def on_connack(self, client, reason, session_present):
        self.seen.append("on_connack")

    async def on_disconnect(self, client, reason, text):
        self.seen.append("on_disconnect")

    async def stop(self):
        self.seen.append("stop")


@pytest.mark.parametrize("kind", [ClosesItsClient, BindsItsLoop, UsesSqlite, AwaitsItsTask])
def test_ordinary_hook_works_under_a_lifespan(kind):
    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    hook = kind()
    broker = Broker(hooks=hook)

    @asynccontextmanager
    async def lifespan(app):
        async with broker:
            yield

    with MqttBroker(app=broker, start_hooks_with_app=True, timeout=30) as mqtt:
        with TestClient(FastAPI(lifespan=lifespan)):
            publish.single("t", "on", qos=1, hostname=mqtt.host, port=mqtt.port)
        mqtt.expect("t", "on")
        assert hook.count == 1


@pytest.mark.parametrize("has_store", [False, True])
@run_async
async def test_no_client_or_event_comes_outside_the_block(has_store, tmp_path):
    hook = Events()
    broker = Broker(hooks=hook)
    loops = []

    @broker.on("t")
    async def save():
        loops.append(asyncio.get_running_loop())

    settings = {"store.path": str(tmp_path / "broker.db")} if has_store else {}
    async with MqttBroker(settings, app=broker, start_hooks_with_app=True, timeout=30) as mqtt:
        for _ in range(2):
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection((mqtt.host, mqtt.port))
            with pytest.raises(BrokerError, match="async with broker"):
                await mqtt.publish("t")
            async with broker:
                peer = await SocketPeer.open(mqtt.port)
                await peer.connect("pump")
                await peer.publish("t", b"on", qos=1, retain=True)
            peer.drop()
            assert (await mqtt.get_retained("t")).text == "on"

    assert hook.seen == ["init", "on_connack", "on_disconnect", "stop"] * 2
    assert loops == [asyncio.get_running_loop()] * 2


@run_async
async def test_failed_init_reaches_the_application():
    hook = Events()
    hook.failures.append(OSError("no database"))
    broker = Broker(hooks=hook)
    async with MqttBroker(app=broker, start_hooks_with_app=True, timeout=30) as mqtt:
        with pytest.raises(OSError, match="no database"):
            await broker.start()
        async with broker:
            await mqtt.publish("t")
    assert hook.seen == ["init", "init", "stop"]


@run_async
async def test_error_of_a_repeated_init_names_the_option():
    hook = Events()
    broker = Broker(hooks=hook)
    async with MqttBroker(app=broker, timeout=30):
        hook.failures.append(OSError("the port is in use"))
        with pytest.raises(OSError, match="start_hooks_with_app=True"):
            await broker.start()


@pytest.mark.parametrize("kind", [BackgroundBroker, RemoteBroker, Router, type(None)])
def test_option_needs_a_broker(kind):
    with pytest.raises(ValueError, match="start_hooks_with_app needs"):
        MqttBroker(app=kind(), start_hooks_with_app=True).start()

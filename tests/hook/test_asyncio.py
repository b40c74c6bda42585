"""Hooks behave like ordinary asyncio code: task groups, timeouts and context variables."""

import asyncio
import contextlib
import copy
import dataclasses
import json
from contextvars import ContextVar

import pytest

from broker import Broker, Capacity, Config
from broker.config import Transport
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import Connect, Publish
from tests.hook.triggers import STYLES, in_style, trigger
from tests.support.made import QUICK, hangs, hook
from tests.support.peer import Peer, memory_broker, run_async

EVENTS = ["on_connect", "on_publish", "on_unsubscribe"]
USER = ContextVar("user")


async def failing_group(*args):
    async def lookup():
        await asyncio.sleep(0.001)
        raise OSError("lookup failed")

    async with asyncio.TaskGroup() as group:
        group.create_task(lookup())


async def handled_group(*args):
    try:
        await failing_group()
    except* OSError:
        pass


async def swallows_cancellation(*args):
    with contextlib.suppress(BaseException):
        await hangs()


async def hangs_again(*args):
    await swallows_cancellation()
    await hangs()


async def hangs_after_group(*args):
    await handled_group()
    await hangs()


@pytest.mark.parametrize("event", EVENTS)
@run_async
async def test_task_group_failure_is_an_ordinary_exception(event, caplog):
    async with memory_broker(hooks=[hook(**{event: handled_group})]) as broker:
        assert await trigger(broker, event) < 0x80
    async with memory_broker(hooks=[hook(**{event: failing_group})]) as broker:
        assert await trigger(broker, event) == 0x83
    assert "OSError: lookup failed" in caplog.text


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("handler", [hangs, swallows_cancellation, hangs_again, hangs_after_group])
@run_async
async def test_hook_that_runs_out_of_time_has_failed(event, handler, caplog):
    async with memory_broker(QUICK, hooks=[hook(**{event: handler})]) as broker:
        assert await trigger(broker, event) == 0x83
    assert "0.02 s (capacity.hook_timeout)" in caplog.text


@run_async
async def test_hook_cannot_suppress_a_disconnect():
    waiting = asyncio.Event()
    accepted = []

    async def stubborn(*args):
        await handled_group()
        waiting.set()
        await swallows_cancellation()

    hooks = [hook(on_publish=stubborn, on_accepted=lambda client, message: accepted.append(message))]
    async with memory_broker(Config(capacity=Capacity(grace_time=0.05)), hooks=hooks) as broker:
        peer = Peer(broker)
        await peer.connect("c")
        peer.send(Publish("t"))
        await waiting.wait()
        await broker.disconnect("c")
    assert accepted == []


@pytest.mark.parametrize("engine", ["auto", "asyncio"])
@pytest.mark.parametrize("style", STYLES)
@run_async
async def test_each_connection_has_its_own_context(engine, style):
    seen = set()

    def on_connect(client, packet):
        seen.add(("on_connect", USER.get()))
        USER.set(client.client_id)

    def note(client, *args):
        seen.add((client.client_id, USER.get()))
        return True

    def can_read(client_id, topic_name):
        seen.add(("can_read", USER.get()))
        USER.set("leaked")
        return True

    handlers = {"on_connect": on_connect, "on_publish": note, "on_disconnect": note}
    styled = {event: in_style(style, handler) for event, handler in handlers.items()}
    hooks = [hook(**styled, may_publish=note, can_read=can_read)]
    config = Config(transport=Transport(engine=engine))
    publish = encode(Publish("t", b"x", 1, packet_id=1), Version.MQTT_3_1_1)
    USER.set("program")
    async with Broker(config, hooks=hooks, listen="tcp://127.0.0.1:0") as broker:
        broker.subscribe("t")
        port = int(broker.addresses[0].rpartition(":")[2])
        streams = {name: await asyncio.open_connection("127.0.0.1", port) for name in "ab"}
        for name, (reader, writer) in streams.items():
            writer.write(encode(Connect(name, Version.MQTT_3_1_1), Version.MQTT_3_1_1) + publish)
            await reader.readexactly(8)
        for reader, writer in streams.values():
            writer.write(publish)
            await reader.readexactly(4)
            writer.close()
    assert seen == {("on_connect", "program"), ("can_read", "program"), ("a", "a"), ("b", "b")}


@run_async
async def test_client_info_can_be_copied_and_serialized():
    clients = []
    async with memory_broker(hooks=[hook(on_connected=clients.append)]) as broker:
        await trigger(broker, "on_publish")
    assert clients[0].client_id in json.dumps(dataclasses.asdict(copy.deepcopy(clients[0])))

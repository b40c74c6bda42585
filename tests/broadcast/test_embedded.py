"""The broker's own broadcast queue: MQTT clients, settings, threads and crashes."""

import asyncio
import contextlib
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from paho.mqtt import client as paho

from broker import BroadcastConfig, Broker, BrokerError, Config, Store, StoreError, StoreUnavailable
from broker.broadcast import NodeStatus, QueueStatus, ReceiverActive
from broker.config import load
from broker.store.sqlite import SqliteStore
from tests.broadcast.receivers import following, receive
from tests.support.peer import memory_broker, run_async
from tests.support.tools import require_tool
from tests.support.waiting import until

GUIDE = Path(__file__).parents[2] / "docs" / "messaging/broadcast-queue.md"
LISTEN = "tcp://127.0.0.1:0"

CRASHING_RECEIVER = """
import asyncio, os, sys
from broker import Broker, Config, Store

async def main():
    async with Broker(Config(store=Store(path=sys.argv[1])), listen="memory:") as broker:
        await broker.broadcast.publish_many([b"x"] * 5)
        await broker.broadcast.follow("a", lambda number, data: number == 4 and os._exit(9))

asyncio.run(main())
"""


async def mosquitto(program, broker, *arguments):
    address = ["-h", "127.0.0.1", "-p", str(urlsplit(broker.addresses[0]).port)]
    command = [require_tool(program, install="mosquitto-clients"), *address, "-q", "1", *arguments]
    return await asyncio.to_thread(
        subprocess.check_output, command, stderr=subprocess.STDOUT, text=True, timeout=60
    )


@contextlib.asynccontextmanager
async def mqtt_node(broker, name, protocol):
    received = []
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, protocol=protocol, manual_ack=True)
    client.on_message = lambda client, userdata, message: received.append(message)
    client.connect("127.0.0.1", urlsplit(broker.addresses[0]).port)
    client.subscribe("$queue/bq", qos=1)
    client.loop_start()
    try:
        yield client, received
    finally:
        client.disconnect()
        await asyncio.to_thread(client.loop_stop)


@pytest.mark.parametrize("protocol", [paho.MQTTv311, paho.MQTTv5])
@run_async
async def test_mqtt_node_has_one_message_in_flight_and_shares_its_mark(protocol):
    async with Broker(listen=LISTEN) as broker:
        queue = broker.broadcast
        await queue.publish_many([b"x", b"y", b"z"])
        async with mqtt_node(broker, "a", protocol) as (client, received):
            await until(lambda: received)
            client.ack(received[0].mid, 1)
            await until(lambda: len(received) > 1)
            assert (await queue.status()).nodes == {"a": NodeStatus(1, 2, True)}
            registration = await broker.queues.describe_client("a")
            assert registration.persistent and registration.subscribed_to[0].outstanding_index == [2]
            with pytest.raises(ReceiverActive):
                await receive(queue, 1)
        assert [message.payload for message in received] == [b"x", b"y"]
        assert await receive(queue, 2, wait=60) == [(2, b"y"), (3, b"z")]


@run_async
async def test_only_listed_clients_may_publish():
    settings = ['broadcast.publishers=["leader"]', 'queues.rules=["events/#=bq"]', "store.path=:memory:"]
    async with Broker(load(None, {}, settings), listen=LISTEN) as broker:
        for topic in ("$queue/bq", "$queue/other,bq", "events/1"):
            for name in ("other", "leader"):
                output = await mosquitto(
                    "mosquitto_pub", broker, "-V", "5", "-i", name, "-t", topic, "-m", name
                )
                assert ("Not authorized" in output) == (name == "other")
        assert await broker.broadcast.publish(b"program") == 4
        output = await mosquitto("mosquitto_sub", broker, "-i", "a", "-t", "$queue/bq", "-C", "4")
        assert output.split() == ["leader"] * 3 + ["program"]


@run_async
async def test_broker_trims_once_a_minute_by_its_own_limits():
    now = 0.0
    settings = [
        "broadcast.keep=2",
        "broadcast.maximum_messages=5",
        "queues.maximum_messages=1",
        "store.path=:memory:",
    ]
    config = load(None, {}, [*settings, "capacity.sweep_interval=0"])
    assert config.broadcast == BroadcastConfig(keep=2, maximum_messages=5)
    async with memory_broker(config, clock=lambda: now) as broker:
        queue = broker.broadcast
        await queue.publish_many(range(10))
        for seconds, count, oldest in [(59, 1, 1), (1, 1, 6), (60, 5, 9)]:
            await receive(queue, count)
            now += seconds
            await broker.sweep()
            assert (await queue.status()).oldest == oldest


@run_async
async def test_crash_before_the_mark_repeats_one_message(tmp_path):
    path = str(tmp_path / "broker.db")
    assert subprocess.run([sys.executable, "-c", CRASHING_RECEIVER, path]).returncode == 9
    async with memory_broker(Config(store=Store(path=path))) as broker:
        assert await broker.broadcast.status() == QueueStatus(5, 1, {"a": NodeStatus(3, 2, False)})
        assert await receive(broker.broadcast, 2) == [(4, b"x"), (5, b"x")]


@run_async
async def test_receiver_waits_while_the_mark_cannot_be_written(tmp_path, monkeypatch, caplog):
    calls = []

    def fail(*arguments):
        raise StoreError("disk full", full=True)

    def handler(number, data):
        calls.append(number)
        if number == 1:
            monkeypatch.setattr(SqliteStore, "write", fail)

    caplog.set_level("DEBUG", "broker.broadcast")
    async with memory_broker(Config(store=Store(path=str(tmp_path / "broker.db")))) as broker:
        queue = broker.broadcast
        await queue.publish_many([b"x", b"y"])
        task = asyncio.create_task(queue.follow("a", handler, count=2))
        await until(lambda: caplog.text.count("disk full; retrying") >= 2)
        with pytest.raises(StoreUnavailable):
            await queue.publish(b"refused")
        assert calls == [1]
        monkeypatch.undo()
        await task
        assert calls == [1, 2]
        assert await queue.publish(b"z") == 3


@run_async
async def test_deleting_the_queue_resets_a_receiver():
    resets = []
    async with memory_broker() as broker:
        queue = broker.broadcast
        await queue.publish_many([b"old"] * 3)
        await receive(queue, 2)
        async with following(queue, on_reset=lambda *reset: resets.append(reset)) as next_message:
            assert await next_message() == (3, b"old")
            await broker.queues.delete("bq")
            await queue.publish(b"new")
            assert await next_message() == (1, b"new")
    assert resets == [(3, 1)]


@pytest.mark.parametrize("in_thread", [False, True])
@run_async
async def test_follow_returns_when_the_broker_stops(tmp_path, in_thread):
    received = []
    async with memory_broker(Config(store=Store(path=str(tmp_path / "broker.db")))) as broker:
        follow = broker.broadcast.follow("a", lambda *message: received.append(message))
        task = asyncio.create_task(asyncio.to_thread(asyncio.run, follow) if in_thread else follow)
        await broker.broadcast.publish(b"x")
        await until(lambda: received)
    await task
    assert received == [(1, b"x")]


@run_async
async def test_disabled_queues():
    async with memory_broker(load(None, {}, ["queues.enabled=false", "store.path=:memory:"])) as broker:
        with pytest.raises(BrokerError, match=r"queues\.enabled"):
            await broker.broadcast.publish(b"x")


def test_first_example_of_the_guide(capsys):
    exec(re.search(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1], {})
    assert capsys.readouterr().out == "1 {'state': 'failed'}\n"

"""Real workers and mosquitto lose nothing while the PostgreSQL server of a hook is stopped."""

import asyncio
import itertools
import subprocess
import time
from contextlib import AsyncExitStack

import pytest
from paho.mqtt import client as paho

from broker import Broker, HookBase, RemoteQueues
from tests.support.mosquitto import stop_mosquitto
from tests.support.ports import free_port
from tests.support.postgresql import run_postgresql
from tests.support.tools import require_module, require_tool
from tests.support.waiting import until

BACKLOG = 100


def make_released_hook(url):
    require_module("psycopg")
    from tests.system.outages.released_hook import DatabaseRights

    return DatabaseRights(url)


class CarelessHook(HookBase):
    """Asks the database every time, and lets the driver's errors through."""

    def __init__(self, url):
        self.url = url

    def can_read(self, *_):
        with require_module("psycopg").connect(self.url) as database:
            return database.execute("SELECT count(*) > 0 FROM rights").fetchone()[0]

    user_may_receive = may_join_group = may_publish = can_read

    def on_taken(self, client, message, dup, origin):
        self.can_read()


def start_paho(cleanup, port, name, **callbacks):
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, name)
    client.username_pw_set("ann")
    client.reconnect_delay_set(1, 5)
    for event, callback in callbacks.items():
        setattr(client, event, callback)
    client.connect_async("127.0.0.1", port)
    client.loop_start()
    cleanup.callback(client.loop_stop)
    cleanup.callback(client.disconnect)
    return client


async def run_outage(folder, server, make_hook, seconds):
    """pybroker's bridge fetches `pulled/`, and that of mosquitto sends `pushed/`. Both fill one queue."""
    port, far_port = free_port(), free_port()
    (folder / "broker.toml").write_text(
        f'listen = ["tcp://127.0.0.1:{port}"]\nstore.path = "broker.db"\n'
        'queues.rules = ["pulled/#=jobs", "pushed/#=jobs"]\n'
        f'[[bridges]]\nname = "edge"\naddress = "tcp://127.0.0.1:{far_port}"\n'
        '[[bridges.topics]]\nfilter = "pulled/#"\ndirection = "in"\n'
    )
    (folder / "mosquitto.conf").write_text(
        f"listener {far_port} 127.0.0.1\nallow_anonymous true\nconnection up\naddress 127.0.0.1:{port}\n"
        "remote_username ann\nnotifications false\nrestart_timeout 2\ntopic pushed/# out 1\n"
    )
    sent, by_paho, by_remote = set(), set(), set()
    numbers = itertools.count()

    def work(client, userdata, message):
        time.sleep(0.05)
        by_paho.add(message.topic)

    async def work_remotely():
        queues = RemoteQueues(f"tcp://127.0.0.1:{port}", user_name="ann")
        async with queues, queues.subscribe("remote", "jobs", group="remote") as jobs:
            async for job in jobs:
                await asyncio.sleep(0.05)
                by_remote.add(job.message.topic_name)
                await job.ack()

    async def send(rounds, pause=0.0):
        for number in itertools.islice(numbers, rounds):
            for topic_name in (f"pulled/{number}", f"pushed/{number}"):
                publisher.publish(topic_name, "x", qos=1)
                sent.add(topic_name)
            await asyncio.sleep(pause)

    async def start():
        return await cleanup.enter_async_context(Broker(folder / "broker.toml", hooks=make_hook(server.url)))

    async with AsyncExitStack() as cleanup:
        command = [require_tool("mosquitto"), "-c", folder / "mosquitto.conf"]
        cleanup.callback(stop_mosquitto, subprocess.Popen(command))
        broker = await start()
        publisher = start_paho(cleanup, far_port, "publisher")
        subscribe = lambda client, *_: client.subscribe("$share/paho/$queue/jobs", 1)  # noqa: E731
        start_paho(cleanup, port, "paho", on_connect=subscribe, on_message=work)
        cleanup.callback(asyncio.create_task(work_remotely()).cancel)
        while len({each.partition("/")[0] for each in by_remote}) < 2:  # until both bridges are up
            await send(1, 0.5)
        sent.clear()
        await send(BACKLOG)
        await until(lambda: len(by_paho & sent) > 10 and len(by_remote & sent) > 10)
        await asyncio.to_thread(server.stop)
        await send(2, 1)
        await broker.stop()  # the next hook has no last answers
        broker = await start()
        await send(seconds, 1)
        assert sent - by_paho
        assert sent - by_remote
        await asyncio.to_thread(server.start)
        await until(
            lambda: sent <= by_paho & by_remote, lambda: sent - (by_paho & by_remote), 300, interval=1
        )
        assert await broker.queues.dead_letters("jobs") == []


@pytest.mark.full
@pytest.mark.parametrize(("make_hook", "seconds"), [(CarelessHook, 60), (make_released_hook, 300)])
def test_nothing_is_lost(tmp_path, make_hook, seconds):
    with run_postgresql() as server:
        server.query(
            "CREATE TABLE rights AS SELECT 'ann' AS user_name, unnest('{$queue/,pu}'::text[]) prefix"
        )
        asyncio.run(run_outage(tmp_path, server, make_hook, seconds))

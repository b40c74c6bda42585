"""Real clients that carry on while the broker goes back in time."""

import asyncio
import sqlite3
import threading
from contextlib import closing
from dataclasses import replace

import pytest

from broker import RemoteQueues, Router
from broker.config import Forward
from tests.cable.npm_clients import subscriber
from tests.cable.support import Proxy
from tests.cluster.commands import paho
from tests.support.nats import WAIT_SECONDS
from tests.support.waiting import until, wait_until
from tests.system.rewind.sites import CAUSES, open_site


@pytest.fixture(params=CAUSES)
def site(request):
    with open_site(request.param) as site:
        yield site


def publish(site, topic_name, *payloads):
    client = site.node.connect("feeder")
    for payload in payloads:
        client.publish(topic_name, payload, 1)
    client.disconnect()


def test_paho_delivers_every_new_qos_2_message(site):
    with paho(site.node, "publisher") as (publisher, _):
        received = []
        publisher._send_pubrel = lambda packet_id: received.append(packet_id) or 0  # stop halfway
        for _ in range(8):
            publisher.publish("t", "old", 2)
        wait_until(lambda: len(received) == 8)
    saved = site.save()
    expected = [b"%d" % number for number in range(30)]
    for _ in range(2):
        site.rewind(saved)
        with paho(site.node, "reader") as (reader, payloads), paho(site.node, "publisher") as (publisher, _):
            subscribed = threading.Event()
            reader.on_subscribe = lambda *_, event=subscribed: event.set()
            reader.subscribe("t", 2)
            assert subscribed.wait(WAIT_SECONDS)
            for sent in [publisher.publish("t", payload, 2) for payload in expected]:
                sent.wait_for_publish(WAIT_SECONDS)
            wait_until(lambda: expected[-1] in payloads)
            assert payloads == expected


def test_remote_worker_runs_every_new_job_and_no_finished_one(site):
    async def work(last, ran):
        async with RemoteQueues(f"tcp://127.0.0.1:{site.port}") as queues:
            async for job in queues.subscribe("mailer", "emails", group="mailers"):
                ran.append(job.message.payload)
                if job.message.payload == b"lost":
                    await asyncio.to_thread(site.rewind, saved)
                    await asyncio.to_thread(publish, site, "$queue/emails", "new0", "new1", "new2")
                await job.ack()
                if job.message.payload == last:
                    break
        return ran

    publish(site, "$queue/emails", "finished")
    assert asyncio.run(work(b"finished", [])) == [b"finished"]
    saved = site.save()
    for _ in range(2):
        site.rewind(saved)
        publish(site, "$queue/emails", "lost")
        assert asyncio.run(work(b"new2", [])) == [b"lost", b"new0", b"new1", b"new2"]


def test_handler_and_sql_forward_get_each_message_once(site, tmp_path):
    database = tmp_path / "history.db"
    forward = Forward(name="f", topic="t", to=f"sqlite:///{database}", table="t", columns={"n": "$.n"})
    router = Router()
    handled = []

    @router.on("t")
    async def handle(reading: dict):
        handled.append(reading["n"])

    def rows():
        with closing(sqlite3.connect(database, timeout=WAIT_SECONDS)) as db:
            has_table = db.execute("SELECT 1 FROM sqlite_master WHERE name = 't'").fetchall()
            return [n for (n,) in db.execute("SELECT n FROM t ORDER BY n")] if has_table else []

    def send(number):
        async def include():
            site.node.broker.include(router)

        site.node.run(include())
        publish(site, "t", f'{{"n": {number}}}')
        wait_until(lambda: number in handled and number in rows(), lambda: (handled, rows()))

    site.configure = lambda config: replace(config, forwards=(forward,))
    site.restart()
    send(1)
    saved = site.save()
    send(2)
    for number in (3, 4):
        site.rewind(saved)
        send(number)
    assert handled == rows() == [1, 2, 3, 4]


def test_broadcast_node_continues_after_its_mark(site):
    read = []

    async def send(payload):
        queue = site.node.broker.broadcast
        await queue.publish(payload)
        await queue.follow("node", lambda _, data: read.append(data), count=1)

    site.node.run(send(b"finished"))
    saved = site.save()
    site.node.run(send(b"lost"))
    for payload in (b"new", b"newer"):
        site.rewind(saved)
        site.node.run(send(payload))
    assert read == [b"finished", b"lost", b"new", b"newer"]


@pytest.mark.parametrize("library", ["extended", "forgetful"])
def test_anycable_client_is_told_that_its_history_is_gone(site, library):
    async def main():
        async with Proxy(site.cable_port) as proxy, subscriber(library, proxy.url) as client:

            async def send_and_receive(*numbers):
                await asyncio.to_thread(publish, site, "s", *map(str, numbers))
                await until(lambda: numbers[-1] in client.events["message"])

            await send_and_receive(1)
            proxy.cut(None)
            saved = await asyncio.to_thread(site.save)
            proxy.target = site.cable_port
            await send_and_receive(2, 3)
            for rewinds in (1, 2):
                proxy.cut(None)
                await asyncio.to_thread(site.rewind, saved)
                await asyncio.to_thread(publish, site, "s", *["0"] * 5 * rewinds)
                proxy.target = site.cable_port
                await client.wait("history_not_found", rewinds)
                await send_and_receive(3 + rewinds)
            assert client.events["message"] == [1, 2, 3, 4, 5]

    asyncio.run(main())

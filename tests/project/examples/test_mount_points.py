"""examples/mount_points.py: each tenant seems to have the broker to itself."""

import asyncio
import runpy
from pathlib import Path

import pytest

from broker import Message
from broker.packet.packets import Publish, Unsuback, Unsubscribe, Will
from tests.support.peer import Clock, Peer, memory_broker, run_async, settle

EXAMPLE = runpy.run_path(str(Path(__file__).parents[3] / "examples/mount_points.py"))
KEPT = {"clean_start": False, "properties": {"session_expiry_interval": 600}}


def mounted_broker(**options):
    return memory_broker(hooks=[EXAMPLE["MountPoints"]()], **options)


async def log_in(broker, name, *topic_filters, **fields):
    peer = Peer(broker)
    connack = await peer.connect(name, user_name=name, password=EXAMPLE["PASSWORDS"][name], **fields)
    assert connack.reason_code == 0
    if topic_filters:
        await peer.subscribe(*topic_filters, qos=1)
    return peer


@pytest.mark.parametrize("topic_name", ["lamp", "/lamp", "acme/lamp", "globex/lamp"])
@run_async
async def test_live_and_retained_messages_stay_with_their_tenant(topic_name):
    async with mounted_broker() as broker:
        program = broker.subscribe("#")
        ada = await log_in(broker, "ada", "#")
        grace = await log_in(broker, "grace", "#")
        alan = await log_in(broker, "alan")
        await alan.publish(topic_name, b"on", 1, retain=True)
        assert (await ada.expect(Publish)).topic_name == topic_name
        assert (await anext(program)).topic_name == "acme/" + topic_name
        await alan.subscribe(topic_name)
        retained = await alan.expect(Publish)
        assert (retained.topic_name, retained.retain) == (topic_name, True)
        await grace.subscribe("#", "acme/#", "$SYS/#")
        await grace.expect_nothing()


@run_async
async def test_backlog_and_delayed_will_survive_a_restart(tmp_path):
    clock = Clock()
    will = Will("status", b"gone", 1, properties={"will_delay_interval": 300})
    async with mounted_broker(store=tmp_path / "broker.db", clock=clock) as broker:
        await log_in(broker, "ada", "#", **KEPT)
        await log_in(broker, "grace", "#", **KEPT)
        alan = await log_in(broker, "alan", will=will, **KEPT)
        await alan.publish("command", qos=1)
        alan.drop()
        await settle(broker, "alan")
    async with mounted_broker(store=tmp_path / "broker.db", clock=clock) as broker:
        clock.now += 301
        await broker.sweep()
        ada = await log_in(broker, "ada", **KEPT)
        assert [(await ada.expect(Publish)).topic_name for _ in range(2)] == ["command", "status"]
        await (await log_in(broker, "grace", **KEPT)).expect_nothing()


@run_async
async def test_each_tenant_has_its_own_shared_subscriptions():
    async with mounted_broker() as broker:
        ada, alan, grace = [await log_in(broker, name, "$share/crew/jobs") for name in EXAMPLE["TENANTS"]]
        for _ in range(2):
            await broker.publish("acme/jobs")
        ada.send(Unsubscribe(2, ["$share/crew/jobs"]))
        assert (await ada.expect(Publish)).topic_name == "jobs"
        assert list((await ada.expect(Unsuback)).reason_codes) == [0]
        assert (await alan.expect(Publish)).topic_name == "jobs"
        await grace.expect_nothing()


@run_async
async def test_response_topics_work_between_clients_and_with_the_program():
    broker = mounted_broker()

    @broker.on("+/whoami")
    async def whoami(message: Message):
        return message.topic_name

    async with broker:
        ada = await log_in(broker, "ada", "globex/answers")
        alan = await log_in(broker, "alan", "ping")
        grace = await log_in(broker, "grace", "#")

        async def answer():
            request = await alan.expect(Publish)
            await alan.publish(request.properties["response_topic"], b"pong")

        await ada.publish("ping", properties={"response_topic": "globex/answers"})
        await answer()
        assert (await ada.expect(Publish)).payload == b"pong"
        await ada.publish("whoami", properties={"response_topic": "globex/answers"})
        assert (await ada.expect(Publish)).payload == b"acme/whoami"
        reply, _ = await asyncio.gather(broker.request("acme/ping"), answer())
        assert reply.payload == b"pong"
        await grace.expect_nothing()

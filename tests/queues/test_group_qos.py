"""A member of a group needs QoS 1, because a job that is sent at QoS 0 is gone for the whole group."""

from dataclasses import replace
from unittest import mock

import pytest

from broker import HookBase, MqttError, Version
from tests.app.support import problems
from tests.cluster.conftest import make_cluster as make_cluster
from tests.cluster.sessions import KEPT
from tests.queues.helpers import KEEP, connect, fill, offsets, settings
from tests.support.durable import Machine
from tests.support.peer import memory_broker, run_async
from tests.support.waiting import wait_until

GROUP = "$share/g/$queue/q"
PROBLEM = "client 'c' gets no jobs of the queue 'q' in the group 'g'"


def as_earlier_release():
    """Let a worker subscribe at QoS 0, as releases up to 0.16.0 did."""
    return mock.patch("broker.queues.provider.would_lose_jobs", return_value=False)


@pytest.mark.parametrize(("version", "code"), [(Version.MQTT_5, 0x83), (Version.MQTT_3_1_1, 0x80)])
@run_async
async def test_worker_is_refused_and_listed_until_it_uses_qos_1(tmp_path, caplog, version, code):
    async with Machine(tmp_path, settings()) as machine:
        broker = machine.broker
        await fill(broker, "q", 3)
        worker = await connect(broker, version=version, keep_alive=0)
        suback = await worker.read(GROUP, qos=0)
        assert list(suback.reason_codes) == [code]
        assert version is not Version.MQTT_5 or "QoS 1" in suback.properties["reason_string"]
        assert f"filter '{GROUP}' of 'c' refused" in caplog.text
        await worker.take(0)
        await machine.advance(3600)
        assert PROBLEM in problems(broker)
        await worker.read(GROUP)
        assert [job.payload for job in await worker.take(1)] == [b"1"]
        assert problems(broker) == ""


@run_async
async def test_workers_share_an_entry_that_ends_a_minute_after_they_have_left(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        for name in "abcde":
            worker = await connect(machine.broker, name)
            await worker.read(GROUP, qos=0)
            await worker.cut()
        await machine.advance(30)
        assert "clients 'a', 'b', 'c' and 2 more get no jobs" in problems(machine.broker)
        await machine.advance(31)
        assert problems(machine.broker) == ""


@pytest.mark.parametrize("topic_filter", ["$queue/q", "$stream/$queue/q", "$stream/t", "$share/g/t"])
@run_async
async def test_other_subscriptions_keep_qos_0(topic_filter):
    async with memory_broker(settings()) as broker:
        client = await connect(broker)
        assert list((await client.read(topic_filter, qos=0)).reason_codes) == [0]
        assert problems(broker) == ""


@run_async
async def test_repeat_at_qos_0_leaves_the_subscription_at_qos_1():
    async with memory_broker(settings()) as broker:
        worker = await connect(broker)
        await worker.read(GROUP)
        assert list((await worker.read(GROUP, qos=0)).reason_codes) == [0x83]
        await fill(broker, "q", 1)
        assert [job.qos for job in await worker.take(1)] == [1]
        assert problems(broker) == ""


class Lowering(HookBase):
    def on_subscribe(self, client, request):
        return replace(request, qos=0)


@pytest.mark.parametrize("cause", ["on_subscribe", "limits.maximum_qos"])
@run_async
async def test_lowered_qos_is_refused_with_its_cause(cause):
    config = settings()
    hooks = [Lowering()] if cause == "on_subscribe" else []
    if not hooks:
        config = replace(config, limits=replace(config.limits, maximum_qos=0))
    async with memory_broker(config, hooks=hooks) as broker:
        suback = await (await connect(broker)).read(GROUP)
        assert list(suback.reason_codes) == [0x83]
        assert cause in suback.properties["reason_string"]
        assert PROBLEM in problems(broker) and cause in problems(broker)


@run_async
async def test_program_cannot_subscribe_a_client_at_qos_0():
    async with memory_broker(settings()) as broker:
        await connect(broker)
        with pytest.raises(MqttError, match="QoS 1"):
            await broker.subscribe_client("c", GROUP, qos=0)
        assert PROBLEM in problems(broker)
        assert await broker.subscribe_client("c", GROUP, qos=1)
        assert problems(broker) == ""


@pytest.mark.parametrize("options", [{}, {"in_flight": "5"}], ids=str)
@run_async
async def test_stored_subscription_at_qos_0_stays_but_gets_no_jobs(tmp_path, caplog, options):
    async with Machine(tmp_path, settings()) as machine:
        with as_earlier_release():
            await (await connect(machine.broker, **KEEP)).read(GROUP, qos=0, **options)
        for _ in range(2):
            await machine.stop()
        assert PROBLEM in caplog.text
        await fill(machine.broker, "q", 3)
        worker = await connect(machine.broker, **KEEP, keep_alive=0)
        await worker.take(0)
        await machine.advance(3600)
        assert PROBLEM in problems(machine.broker)
        await worker.read(GROUP)
        assert offsets(await worker.take(1)) == [1]
        assert problems(machine.broker) == ""


@run_async
async def test_removing_a_stored_subscription_ends_the_problem(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        with as_earlier_release():
            await (await connect(machine.broker, **KEEP)).read(GROUP, qos=0)
        await machine.stop()
        assert await machine.broker.unsubscribe_client("c", GROUP)
        assert problems(machine.broker) == ""


@pytest.mark.full
def test_session_of_the_previous_release_gets_no_jobs_after_it_has_moved(make_cluster):
    cluster = make_cluster()
    first = cluster.node()
    second = cluster.node()
    with as_earlier_release():
        first.connect("c", **KEPT).subscribe(GROUP, qos=0)
    worker = second.connect("c", session_present=True, **KEPT)
    second.run(fill(second.broker, "q", 3))
    wait_until(lambda: PROBLEM in problems(second.broker))
    worker.subscribe(GROUP, qos=1)
    worker.expect("PUBLISH", payload=b"1", qos=1)
    assert problems(second.broker) == ""

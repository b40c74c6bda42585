"""`store.delay_retained` delays the retained copy of an acknowledged message, and nothing else."""

import pytest

from broker import Config, ConfigError, Store
from broker.config import load
from broker.packet import packets as mqtt
from broker.store.base import Fsync
from tests.support.durable import Machine, broken_disk, committed, journal_of, recovered
from tests.support.peer import run_async
from tests.support.waiting import until
from tests.system.durability.test_quiet_writes import KEEP, connect, retained

DELAYED = Config(store=Store(delay_retained=("other/#", "+/a")))


async def retain(device, *values, topic_name="t/a", qos=1):
    for value in values:
        assert await device.publish(topic_name, value, qos, retain=True) < 0x80


async def pass_ten_seconds(machine):
    for _ in range(40):
        await machine.advance(0.25)
    await committed(machine.broker)


async def add_offline_session(machine):
    (await connect(machine, "away", "t/#", properties=KEEP)).drop()
    await until(lambda: "away" not in machine.broker.clients)
    await committed(machine.broker)


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize(
    ("then", "value"),
    [("a kill", b"1"), ("ten seconds", b"3"), ("a stop", b"3"), ("a deletion", None), ("a will", b"offline")],
)
@run_async
async def test_only_a_replaced_value_of_a_chosen_topic_waits(tmp_path, qos, then, value):
    async with Machine(tmp_path, DELAYED) as machine:
        device = await connect(machine, "device")
        for topic_name in ("t/a", "t/b"):
            await retain(device, b"1", b"2", b"3", topic_name=topic_name, qos=qos)
        assert await retained(machine) == {"t/a": b"3", "t/b": b"3"}
        if then == "ten seconds":
            await pass_ten_seconds(machine)
        elif then == "a deletion":
            await retain(device, b"", qos=qos)
        elif then == "a will":
            async with machine.broker.subscribe("t/a") as messages:
                (await connect(machine, "mortal", will=mqtt.Will("t/a", value, qos=qos, retain=True))).drop()
                while (await anext(messages)).payload != value:
                    pass
        await machine.restart_as(kill=then != "a stop")
        found = await retained(machine)
        assert (found.get("t/a"), found["t/b"]) == (value, b"3")


@pytest.mark.parametrize("level", ["always", "normal"])
@run_async
async def test_the_delayed_values_share_one_commit_at_their_sync_level(tmp_path, monkeypatch, level):
    config = Config(store=Store(delay_retained=("#",), fsync="never", fsync_for=(f"t/#={level}",)))
    async with Machine(tmp_path, config) as machine:
        device = await connect(machine, "device")
        await retain(device, b"1")
        store = journal_of(machine.broker).store
        write = store.write
        levels = []
        monkeypatch.setattr(store, "write", lambda batch: levels.append(batch.fsync) or write(batch))
        await retain(device, b"2", b"3", b"4")
        assert levels == []
        await pass_ten_seconds(machine)
        assert [each for each in levels if each is not Fsync.NEVER] == [Fsync[level.upper()]]


@pytest.mark.parametrize("size", [1, 100_000])  # a large value shares its row with the queued copy
@pytest.mark.parametrize("is_killed", [True, False])
@run_async
async def test_a_stored_session_gets_every_message(tmp_path, size, is_killed):
    values = [bytes([number]) * size for number in range(20)]
    async with Machine(tmp_path, DELAYED) as machine:
        await add_offline_session(machine)
        await retain(await connect(machine, "device"), *values)
        await (machine.kill(at_once=True) if is_killed else pass_ten_seconds(machine))
        back = await connect(machine, "away", clean_start=False, properties=KEEP)
        for value in values:
            packet = await back.expect(mqtt.Publish)
            assert packet.payload == value
            back.send(mqtt.Puback(packet.packet_id))
        await back.expect_nothing()
        await machine.stop()
        assert await retained(machine) == {"t/a": values[0 if is_killed else -1]}


@run_async
async def test_a_refused_message_is_not_retained(tmp_path):
    async with Machine(tmp_path, DELAYED) as machine:
        await add_offline_session(machine)
        device = await connect(machine, "device")
        await retain(device, b"1", b"2")
        with broken_disk(machine.broker):
            assert await device.publish("t/a", b"refused", 1, retain=True) == 0x97
        await recovered(machine.broker)
        assert await retained(machine) == {"t/a": b"2"}
        await machine.stop()
        assert await retained(machine) == {"t/a": b"2"}


@pytest.mark.parametrize("topic_filter", ["a/#/b", "a+", "$share/group/a"])
def test_an_invalid_filter_is_refused(topic_filter):
    with pytest.raises(ConfigError, match=r"store\.delay_retained.*Topic Filters"):
        load(environ={}, sets=[f"store.delay_retained={topic_filter}"])

"""Retained messages replace each other in the store, whichever path stored them."""

import itertools

import pytest

from broker.packet.packets import Puback, Publish
from broker.store.repair import verify
from tests.support.durable import Machine, broken_disk, committed, recovered
from tests.support.peer import run_async

STEPS = {"0": (b"zero", 0), "z": (b"z" * 200, 0), "1": (b"one", 1), "d": (b"", 0)}


async def retained_after_kill(machine, count):
    await machine.kill()
    assert verify(str(machine.path)).problems == []
    reader = machine.peer()
    await reader.connect("reader")
    await reader.subscribe("#")
    packets = [await reader.expect(Publish) for _ in range(count)]
    await reader.expect_nothing()
    return {packet.topic_name: packet.payload for packet in packets}


@pytest.mark.parametrize("commit_each", [False, True])
@run_async
async def test_the_last_message_of_every_sequence_survives(tmp_path, commit_each):
    topics = ["".join(steps) for steps in itertools.product(STEPS, repeat=3)]
    expected = {topic: STEPS[topic[-1]][0] for topic in topics if topic[-1] != "d"}
    async with Machine(tmp_path) as machine:
        for _ in range(2):  # the second round replaces restored messages
            publisher = machine.peer()
            await publisher.connect("publisher")
            for positions in [[0], [1], [2]] if commit_each else [[0, 1, 2]]:
                for topic in topics:
                    steps = [STEPS[topic[position]] for position in positions]
                    publisher.send(*(Publish(topic, data, qos, True, packet_id=qos) for data, qos in steps))
                    for _ in range(sum(qos for _, qos in steps)):
                        await publisher.expect(Puback)
                    await publisher.expect_nothing()
                await committed(machine.broker)
            assert await retained_after_kill(machine, len(expected)) == expected


@pytest.mark.parametrize(("sequence", "kept"), [("1", "0"), ("z1", "z"), ("1z", "z"), ("1z1", "z")])
@run_async
async def test_a_refused_message_leaves_the_latest_qos_0_message(tmp_path, sequence, kept):
    async with Machine(tmp_path) as machine:
        publisher = machine.peer()
        await publisher.connect("publisher")
        await publisher.publish("t", *STEPS["0"], retain=True)
        await publisher.expect_nothing()
        await committed(machine.broker)
        with broken_disk(machine.broker):
            steps = map(STEPS.get, sequence)
            publisher.send(*(Publish("t", data, qos, True, packet_id=qos) for data, qos in steps))
            for _ in range(sequence.count("1")):
                assert (await publisher.expect(Puback)).reason_code == 0x97
        await recovered(machine.broker)
        assert await retained_after_kill(machine, 1) == {"t": STEPS[kept][0]}

"""Queues in a real daemon that is killed with SIGKILL or whose disk fills up."""

import json
import random
from contextlib import closing

import pytest

from tests.conformance import wire
from tests.queues.helpers import offsets, pairs
from tests.system.faults.full_disk import Trouble, fill
from tests.system.faults.scene import Scene, text
from tests.system.faults.shim import Disk


def document(scene, topic_name):
    client = scene.client("")
    client.subscribe(f"$SYS/{topic_name}")
    return json.loads(client.expect("PUBLISH").payload)


def replay(scene, queue):
    count = document(scene, f"queues/{queue}")["indexes"]["newest"]
    client = scene.client("")
    client.subscribe(f"$stream/@earliest/$queue/{queue}")
    packets = [client.expect("PUBLISH") for _ in range(count)]
    assert offsets(packets) == list(range(1, count + 1))
    return [packet.payload for packet in packets]


@pytest.mark.parametrize("rounds", [2, pytest.param(20, marks=pytest.mark.full)])
def test_kill_during_appends_and_deliveries(tmp_path, rounds):
    rng = random.Random(rounds)
    shown = {}  # every offset that any client has seen, with its payload
    unacknowledged = set()
    epochs = set()
    with closing(Scene(tmp_path, "queues.in_flight=10000")) as scene:
        scene.start()
        scene.session("worker", "$queue/a", qos=1)
        for round_number in range(rounds + 1):
            worker = scene.client("worker", keep=3600, session_present=True)
            worker.auto_ack = False
            publisher = scene.client("publisher")
            payloads = [b"%d-%d" % (round_number, n) for n in range(600)]
            packets = [
                wire.publish("$queue/a,b", each, qos=1, packet_id=n) for n, each in enumerate(payloads, 1)
            ]
            publisher.send(*packets[:50])
            missing = set(unacknowledged)
            while True:
                packet = worker.expect("PUBLISH")
                (offset,) = offsets([packet])
                epochs.add(pairs(packet)["epoch"])
                assert shown.setdefault(offset, packet.payload) == packet.payload
                missing.discard(offset)
                unacknowledged.add(offset)
                if rng.random() < 0.7:
                    worker.ack(packet)
                    unacknowledged.remove(offset)
                if packet.payload == payloads[49]:
                    break
            assert not missing
            if round_number == rounds:
                break
            for packet in packets[50:]:
                publisher.send(packet)
            for payload in payloads[: rng.randint(51, 200)]:
                offset = int(pairs(publisher.expect("PUBACK", reason_code=0))["offset"].removeprefix("b="))
                assert shown.setdefault(offset, payload) == payload
            scene.crash()
        stored = replay(scene, "a")
        assert stored == replay(scene, "b")
        assert {offset: stored[offset - 1] for offset in shown} == shown
        assert len(set(stored)) == len(stored)
        assert len(epochs) == 1


def test_full_disk_refuses_appends_and_keeps_messages_and_cursors(tmp_path):
    (tmp_path / "disk").mkdir()
    with Disk(tmp_path / "disk") as disk, closing(Trouble(disk)) as scene:
        sender = scene.sender("$queue/q")
        assert [sender.send() for _ in range(5)] == [0] * 5
        worker = scene.client("worker")
        worker.auto_ack = False
        worker.subscribe("$queue/q", qos=1)
        sent = [worker.expect("PUBLISH") for _ in range(5)]
        fill(disk)
        sender.until(0x97)
        assert sender.send(qos=2) == 0x97
        for index in (5, 2, 4):
            worker.ack(sent[index - 1])
        worker.unsubscribe("$queue/q")
        assert list(map(text, replay(scene, "q"))) == sender.taken
        disk.free()
        sender.until(0)
        scene.crash()
        assert list(map(text, replay(scene, "q"))) == sender.taken
        (cursor,) = document(scene, "queue-clients/worker")["subscribed_to"]
        assert (cursor["acked_index"], cursor["outstanding_index"]) == (5, [1, 3])

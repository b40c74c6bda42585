"""A daemon with default settings on a real volume with 8 MB left keeps its promises, or says so."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.conformance import wire
from tests.support.volume import Volume, small_volume
from tests.support.waiting import wait_until
from tests.system.faults.scene import WAIT, Scene, Sender, rest

COUNT = 2000
BALLAST = bytes(4000)


@pytest.fixture
def volume(tmp_path: Path) -> Iterator[Volume]:
    with small_volume(tmp_path / "volume", 64 << 20) as volume:
        volume.fill(8_000_000)
        yield volume


@pytest.fixture
def scene(volume: Volume) -> Iterator[Scene]:
    with closing(Scene(volume.folder)) as scene:
        scene.broker.prefix = volume.prefix
        scene.start()
        yield scene


@pytest.mark.parametrize(("qos", "window"), [(1, 1), (1, 200), (2, 1), (2, 200), (2, 2000)])
def test_every_acknowledged_retained_value_is_kept(
    scene: Scene, volume: Volume, qos: int, window: int
) -> None:
    client = scene.client("sender")
    taken = set()
    for first in range(1, COUNT + 1, window):
        numbers = range(first, first + window)
        for number in numbers:
            client.send(
                wire.publish(f"t/{number}", b"%d" % number + BALLAST, qos=qos, retain=True, packet_id=number)
            )
        answers = [client.expect("PUBACK" if qos == 1 else "PUBREC", reason_code=range(256)) for _ in numbers]
        for answer in answers:
            if answer.reason_code < 0x80:
                taken.add(str(answer.packet_id))
                if qos == 2:
                    client.send(wire.pubrel(answer.packet_id))
                    client.expect("PUBCOMP", timeout=WAIT)
    assert 200 < len(taken) < COUNT
    scene.broker.kill()
    volume.free()
    scene.start()
    reader = scene.client("reader")
    reader.subscribe("t/#")
    assert set(rest(reader)) == taken


def test_stop_writes_what_a_connected_reader_has_not_acknowledged(scene: Scene, volume: Volume) -> None:
    reader = scene.client("holder", keep=3600, receive_maximum=1)
    reader.auto_ack = False
    reader.subscribe("t", qos=1)
    client = scene.client("sender")
    taken = []
    while "slowing publisher" not in scene.broker.log():
        number = len(taken) + 1
        client.send(wire.publish("t", b"%d" % number + BALLAST, qos=1, packet_id=number))
        wait_until(lambda: client.drain() or "slowing publisher" in scene.broker.log())
        taken.append(str(number))
    assert scene.broker.stop() == 0
    volume.free()
    scene.start()
    assert scene.holder(len(taken)) == taken


@pytest.mark.parametrize("is_freed", [False, True])
def test_stop_writes_an_offline_backlog_or_fails(scene: Scene, volume: Volume, is_freed: bool) -> None:
    scene.session("holder", "t", qos=1)
    sender = Sender(scene.client("sender"), "t", 4000)
    assert [sender.send() for _ in range(COUNT)] == [0] * COUNT
    if not is_freed:
        assert scene.broker.stop() == 1
        return
    volume.free()
    assert scene.broker.stop() == 0
    scene.start()
    assert scene.holder(COUNT) == sender.taken

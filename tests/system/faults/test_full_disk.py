"""A disk that is full, fails or hangs, with `limits.queue_full = "refuse"`: what is refused and what is kept.

test_degraded.py has the default settings.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.conformance import wire
from tests.support.waiting import wait_until
from tests.system.faults.full_disk import Trouble, fill
from tests.system.faults.scene import WAIT, Sender, rest, text
from tests.system.faults.shim import HELD, Disk

BACK = 10.0  # seconds in which the store is in use again; it tries every second
STATE = "$SYS/broker/store/state"


@pytest.fixture
def scene(tmp_path: Path) -> Iterator[Trouble]:
    (tmp_path / "disk").mkdir()
    with Disk(tmp_path / "disk") as disk, closing(Trouble(disk)) as scene:
        yield scene


def break_writes(disk: Disk) -> None:
    disk.write_error = errno.EIO


def break_syncs(disk: Disk) -> None:
    disk.sync_error = errno.EIO


faults = pytest.mark.parametrize(
    ("fault", "code"),
    [
        pytest.param(fill, 0x97, id="full"),
        pytest.param(break_writes, 0x83, id="writes fail", marks=pytest.mark.full),
        pytest.param(break_syncs, 0x83, id="syncs fail", marks=pytest.mark.full),
    ],
)
Fault = Callable[[Disk], None]


@faults
def test_durable_requests_are_refused_until_the_disk_recovers(
    scene: Trouble, fault: Fault, code: int
) -> None:
    scene.session("holder", "t/#")
    senders = {qos: scene.sender(f"t/{qos}") for qos in (1, 2)}
    for qos, sender in senders.items():
        assert [sender.send(qos) for _ in range(3)] == [0, 0, 0]
    fault(scene.disk)
    for qos, sender in senders.items():
        sender.until(code, qos)
        assert sender.send(qos) == code
    scene.disk.free()
    for qos, sender in senders.items():
        sender.until(0, qos, BACK)
    scene.crash()
    found = scene.holder()
    for sender in senders.values():
        assert [name for name in found if name.startswith(sender.topic_name)] == sender.taken


@faults
def test_a_client_of_3_1_1_is_closed_without_an_acknowledgement_when_room_returns(
    scene: Trouble, fault: Fault, code: int
) -> None:
    scene.session("holder", "t")
    sender, old = scene.sender(), scene.client("old", version=4)
    fault(scene.disk)
    sender.until(code)
    old.send(wire.publish("t", b"from 3.1.1", qos=1, packet_id=1, version=4))
    old.publish("other", b"goes on", qos=1)
    scene.disk.free()
    old.expect_close(timeout=WAIT)
    sender.until(0, within=BACK)
    assert scene.holder(len(sender.taken)) == sender.taken


@faults
def test_refused_retained_message_keeps_the_previous_value(scene: Trouble, fault: Fault, code: int) -> None:
    sender = scene.sender("shelf")
    assert sender.send(retain=True) == 0
    fault(scene.disk)
    before = scene.disk.refused
    sender.until(code, retain=True)
    # What failed in its sync is in the file, until the next try takes its place, which comes at once.
    wait_until(lambda: scene.disk.refused >= before + 2, "the next try")

    def retained() -> str:
        reader = scene.client("reader")
        reader.subscribe("shelf")
        return text(reader.expect("PUBLISH", retain=True).payload)

    assert retained() == sender.taken[-1]
    scene.crash()
    assert retained() == sender.taken[-1]


@faults
def test_traffic_without_storage_continues(scene: Trouble, fault: Fault, code: int) -> None:
    scene.session("holder", "t")
    bystander, sender = scene.client("bystander"), scene.sender()
    bystander.subscribe("live", qos=2)
    fault(scene.disk)
    sender.until(code)
    for qos in (0, 1, 2):
        sender.client.publish("live", f"at {qos}", qos)
    assert rest(bystander) == ["at 0", "at 1", "at 2"]
    newcomer = scene.client("newcomer")
    newcomer.subscribe("live")
    sender.client.publish("live", "more")
    assert rest(newcomer) == ["more"]


@faults
def test_a_queue_can_be_read(scene: Trouble, fault: Fault, code: int) -> None:
    scene.session("holder", "t", qos=1)
    sender = scene.sender()
    for _ in range(5):
        assert sender.send() == 0
    fault(scene.disk)
    sender.until(code)
    assert scene.holder(len(sender.taken)) == sender.taken
    read = len(sender.taken)
    scene.disk.free()
    sender.until(0, within=BACK)
    scene.crash()
    assert scene.holder(len(sender.taken[read:])) == sender.taken[read:]


@faults
def test_store_failure_is_visible(scene: Trouble, fault: Fault, code: int) -> None:
    scene.session("holder", "t")
    watcher, sender = scene.client("watcher"), scene.sender()
    watcher.subscribe(STATE)

    def state() -> str:
        return text(watcher.expect("PUBLISH", timeout=WAIT).payload)

    wait_until(lambda: state() == "ok", "all is well")
    fault(scene.disk)
    sender.until(code)
    wrong = "disk is full" if code == 0x97 else "disk I/O error|Input/output error"
    wait_until(lambda: re.fullmatch(f"failed: .*({wrong})", state()), "the state says what is wrong")
    assert re.search(wrong, scene.broker.log())
    scene.disk.free()
    wait_until(lambda: state() == "ok", "all is well again", BACK)
    wait_until(lambda: "can be written again" in scene.broker.log(), "the log says so")


@faults
def test_sessions_and_subscriptions_are_stored_or_refused(scene: Trouble, fault: Fault, code: int) -> None:
    scene.session("holder", "t")
    sender, known = scene.sender(), scene.client("known", keep=3600)
    fault(scene.disk)
    sender.until(code)
    known.subscribe("t", qos=1, granted=[code])
    scene.client("newcomer", keep=3600, reason=code)
    scene.client("guest").subscribe("t", qos=1)
    scene.disk.free()
    sender.until(0, within=BACK)
    scene.crash()
    scene.client("newcomer", keep=3600, session_present=False)
    known = scene.client("known", keep=3600, session_present=True)
    Sender(scene.client("sender"), "t").send()
    assert known.drain() == [], "a subscription that was refused is none"


@faults
def test_qos_2_that_has_begun_is_finished_later(scene: Trouble, fault: Fault, code: int) -> None:
    scene.session("holder", "t")
    sender, other = scene.client("sender", keep=3600), scene.sender()
    for packet_id in (1, 2):
        sender.send(wire.publish("t", f"held {packet_id}".encode(), qos=2, packet_id=packet_id))
        sender.expect("PUBREC", timeout=WAIT, reason_code=0)
    fault(scene.disk)
    other.until(code)
    sender.send(wire.pubrel(1), wire.pubrel(1), wire.pubrel(2))
    assert sender.drain() == [], "PUBCOMP is a promise as well"
    scene.disk.free()
    assert {sender.expect("PUBCOMP", timeout=BACK).packet_id for _ in range(3)} == {1, 2}
    scene.crash()
    assert [name for name in scene.holder() if name.startswith("held")] == ["held 1", "held 2"]


@faults
def test_a_stop_loses_nothing(scene: Trouble, fault: Fault, code: int) -> None:
    scene.session("holder", "t")
    sender = scene.sender()
    for _ in range(3):
        assert sender.send() == 0
    fault(scene.disk)
    sender.until(code)
    assert scene.broker.stop() in (0, 1)
    scene.disk.free()
    scene.start()
    assert scene.holder(len(sender.taken)) == sender.taken


@faults
def test_start_reports_the_full_disk(scene: Trouble, fault: Fault, code: int) -> None:
    scene.session("holder", "t")
    assert scene.sender().send() == 0
    scene.broker.kill()
    fault(scene.disk)
    with pytest.raises(AssertionError, match=r"free \d+ bytes|I/O error|Input/output error") as failure:
        scene.start()
    assert "Traceback" not in str(failure.value)
    scene.disk.free()
    scene.start()
    assert scene.holder() == ["t 1"]


def test_a_sync_that_hangs_holds_acknowledgements_and_nothing_else(scene: Trouble) -> None:
    scene.session("holder", "t")
    bystander, sender = scene.client("bystander", keep_alive=5), scene.client("sender")
    bystander.subscribe("live")
    scene.disk.sync_delay = HELD
    sender.send(wire.publish("t", b"1", qos=1, packet_id=1), wire.publish("t", b"2", qos=2, packet_id=2))
    for number in range(20):
        sender.publish("live", str(number))
        assert text(bystander.expect("PUBLISH", timeout=WAIT).payload) == str(number)
    bystander.ping()
    assert list(sender.inbox) == []
    scene.disk.sync_delay = 0
    assert [sender.recv(WAIT).name for _ in range(2)] == ["PUBACK", "PUBREC"]


def test_quota_that_the_volume_does_not_show(scene: Trouble) -> None:
    scene.session("holder", "t")
    sender = Sender(scene.client("sender"), "t", 50_000)
    assert sender.send() == 0
    scene.disk.fill()
    sender.until(0x97)
    scene.broker.kill()
    scene.start()
    assert scene.holder(len(sender.taken)) == sender.taken
    scene.disk.free()
    scene.sender().until(0, within=BACK)

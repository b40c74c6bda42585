"""A daemon on a real volume that is full to the last byte: it starts, serves, deletes and recovers."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from broker.store.base import Row, Table
from broker.store.headroom import protected_bytes
from tests.message_log.files import open_lines
from tests.store.contents import FORMATS, message, write_store
from tests.support.ports import free_port
from tests.support.volume import Volume, small_volume
from tests.support.waiting import wait_until
from tests.system.faults.scene import WAIT, Scene, Sender, rest, text

MIB = 1 << 20
VOLUME_BYTES = 16 * MIB
FULL = 0x97


class SmallScene(Scene):
    """A daemon whose files are on *volume*."""

    def __init__(self, volume: Volume, *settings: str) -> None:
        self.http = f"127.0.0.1:{free_port()}"
        common = (f"http.listen={self.http}", "capacity.sys_interval=0.1", "limits.queue_full=refuse")
        super().__init__(volume.folder, *common, *settings)
        self.volume = volume
        self.broker.prefix = volume.prefix

    def gauge(self, name: str) -> str:
        client = self.client("watcher")
        client.subscribe(f"$SYS/broker/{name}")
        value = text(client.expect("PUBLISH", timeout=WAIT).payload)
        client.transport.close()
        return value

    def delete(self, path: str) -> None:
        request = urllib.request.Request(f"http://{self.http}/api/v1/{path}", method="DELETE")
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=WAIT).close()

    def check_live_traffic(self) -> None:
        client = self.client("live")
        client.subscribe("live", qos=2)
        for qos in (0, 1, 2):
            client.publish("live", str(qos), qos)
        assert rest(client) == ["0", "1", "2"]
        client.disconnect()

    def file_bytes(self) -> int:
        return (self.volume.outside / "broker.db").stat().st_size


NewScene = Callable[..., SmallScene]


@pytest.fixture
def volume(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Volume]:
    with small_volume(tmp_path / "volume", getattr(request, "param", VOLUME_BYTES)) as volume:
        yield volume


@pytest.fixture
def new_scene(volume: Volume) -> Iterator[NewScene]:
    with ExitStack() as stack:
        yield lambda *settings: stack.enter_context(closing(SmallScene(volume, *settings)))


def publish_until_refused(scene: Scene, topic_name: str, size: int) -> Sender:
    sender = Sender(scene.client("sender"), topic_name, size)
    while (code := sender.send()) == 0:
        assert sender.number * size < VOLUME_BYTES
    assert code == FULL
    return sender


def drain(scene: SmallScene, sender: Sender) -> None:
    client = scene.client("holder", keep=3600, session_present=True)
    found: list[str] = []
    wait_until(lambda: found.extend(rest(client)) or len(found) >= len(sender.taken), "the backlog arrives")
    assert found == sender.taken


def delete_session(scene: SmallScene, sender: Sender) -> None:
    scene.delete("sessions/holder")


def delete_queue(scene: SmallScene, sender: Sender) -> None:
    scene.delete("queues/jobs")


@pytest.mark.parametrize(
    ("topic_name", "size", "end", "free"),
    [
        ("t", 50_000, "kill", drain),
        ("t", 3000, "stop", delete_session),  # these rows fill whole pages, so the deletion exceeds the WAL
        ("$queue/jobs", 3000, "", delete_queue),
        pytest.param("t", 3000, "stop", drain, marks=pytest.mark.full),
        pytest.param("t", 50_000, "", delete_session, marks=pytest.mark.full),
        pytest.param("$queue/jobs", 50_000, "kill", delete_queue, marks=pytest.mark.full),
    ],
)
def test_store_frees_a_volume_that_is_full(
    new_scene: NewScene, topic_name: str, size: int, end: str, free: Callable[[SmallScene, Sender], None]
) -> None:
    scene = new_scene()
    scene.start()
    scene.session("holder", "t", qos=1)
    sender = publish_until_refused(scene, topic_name, size)
    assert len(sender.taken) * size > VOLUME_BYTES // 3
    scene.volume.fill()
    if end:
        getattr(scene.broker, end)()
        scene.volume.fill()
        scene.start()
        scene.volume.fill()
    scene.check_live_traffic()

    free(scene, sender)
    Sender(scene.client("shelf"), "shelf", 100_000).until(0, retain=True)
    scene.session("newcomer", "t")
    wait_until(lambda: scene.gauge("store/state") == "ok", "the store recovers")
    if free is delete_queue:  # this takes some seconds, so one way of freeing stands for all
        wait_until(lambda: scene.file_bytes() < 2 * MIB, "the file shrinks", 4 * WAIT)


def test_qos_2_backlog_drains_from_a_full_volume(new_scene: NewScene) -> None:
    scene = new_scene()
    scene.start()
    scene.session("holder", "t", qos=2)
    scene.volume.fill()
    wait_until(lambda: scene.gauge("store/disk/free_bytes") == "0", "the store notices")
    sender = Sender(scene.client("sender"), "t", 20_000)
    assert [sender.send(qos=2) for _ in range(30)][-1] == FULL
    drain(scene, sender)
    assert scene.gauge("store/failures") == "0"


def test_volume_that_another_program_fills_is_reported_once(new_scene: NewScene) -> None:
    scene = new_scene()
    scene.start()
    scene.session("holder", "t", qos=1)
    assert VOLUME_BYTES // 2 < int(scene.gauge("store/disk/free_bytes")) < VOLUME_BYTES
    scene.volume.fill()
    wait_until(lambda: scene.gauge("store/disk/free_bytes") == "0", "an idle store notices")
    sender = Sender(scene.client("sender"), "t", MIB)
    for _ in range(3):
        assert sender.send() == FULL
        scene.check_live_traffic()
    scene.session("newcomer", "t")
    scene.volume.free()
    sender.until(0)
    wait_until(lambda: scene.gauge("store/state") == "ok", "the store recovers")
    wait_until(lambda: "has room again" in scene.broker.log(), "the log says so")
    log = scene.broker.log()
    assert log.count("the volume is full") == 1
    assert log.count("until it can be written again") == log.count("the store can be written again") <= 1
    scene.crash()
    assert scene.holder(len(sender.taken)) == sender.taken


@pytest.mark.parametrize("volume", [64 * MIB], indirect=True)
@pytest.mark.parametrize(("stored_bytes", "least_kept"), [(0, 100), (850_000, 100), (1_850_000, 0)])
@pytest.mark.parametrize("on_failure", ["refuse", "memory"])
def test_offline_session_shares_the_headroom_with_connected_clients(
    new_scene: NewScene, stored_bytes: int, least_kept: int, on_failure: str
) -> None:
    """The largest store is close to a size at which it would need more headroom."""
    scene = new_scene("limits.queue_full=slow_publishers", f"store.on_failure={on_failure}")
    scene.start()
    if stored_bytes:
        Sender(scene.client("shelf"), "shelf", stored_bytes).until(0, retain=True)
        scene.broker.stop()  # empties the WAL, whose size would add to the headroom
        scene.start()
    scene.session("holder", "t", qos=1)
    scene.client("listener").subscribe("t", qos=0)
    resident = scene.client("resident", keep=3600)
    resident.subscribe("resident", qos=1)
    scene.volume.fill()
    wait_until(lambda: scene.gauge("store/disk/free_bytes") == "0", "the store notices")

    sender = Sender(scene.client("sender"), "t", 1000)
    codes = [sender.send() for _ in range(500)]
    if on_failure == "memory":
        assert codes == [0] * 500
        wait_until(lambda: "only in memory" in scene.broker.log(), "the backlog stops growing on disk")
    else:
        assert codes[:least_kept] == [0] * least_kept and codes[-1] == 0x97
    to_resident = Sender(scene.client("other"), "resident", 150_000)
    assert to_resident.send() == 0
    assert rest(resident) == to_resident.taken

    scene.crash()
    kept = scene.holder()
    assert kept[:least_kept] == sender.taken[:least_kept]
    assert on_failure == "memory" or kept == sender.taken


@pytest.mark.parametrize("volume", [64 * MIB], indirect=True)
@pytest.mark.parametrize("fills_before_start", [False, True])
def test_small_store_uses_the_space_that_a_large_one_would_keep_free(
    volume: Volume, new_scene: NewScene, fills_before_start: bool
) -> None:
    """A large store would need 12 MiB of this volume for its headroom and WAL."""
    scene = new_scene()
    scene.start()
    scene.session("holder", "t", qos=1)
    if fills_before_start:
        scene.broker.stop()
    (volume.outside / "filler").write_bytes(bytes(volume.free_bytes - 10 * MIB))
    if fills_before_start:
        scene.start()
    wait_until(lambda: int(scene.gauge("store/disk/free_bytes")) < 10 * MIB, "the store notices")

    sender = publish_until_refused(scene, "t", 10_000)
    assert len(sender.taken) * 10_000 > MIB
    resident = scene.client("resident", keep=3600)
    resident.subscribe("resident", qos=1)
    to_resident = Sender(scene.client("other"), "resident", 30_000)
    assert to_resident.send() == 0
    assert rest(resident) == to_resident.taken
    assert scene.gauge("store/failures") == "0"
    scene.crash()
    drain(scene, sender)


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_empty_store_starts_repeatedly_on_a_full_volume(new_scene: NewScene, end: str) -> None:
    scene = new_scene()
    scene.start()
    for number in range(3):
        scene.session(f"client {number}", "t")
        scene.volume.fill()
        getattr(scene.broker, end)()
        scene.volume.fill()
        scene.start()
        scene.client(f"client {number}", keep=3600, session_present=True)


def run_python(volume: Volume, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*volume.prefix, sys.executable, *arguments], capture_output=True, text=True)


OVERSIZED_BATCH = """
import sys
from broker.errors import StoreError
from broker.store.base import Batch, Table
from broker.store.sqlite import SqliteStore
from tests.store.contents import message

store = SqliteStore(sys.argv[1])
store.open()
rows = dict.fromkeys(range(1, int(sys.argv[2]) + 1))
rows |= {10_000 + number: message("x" * 100_000) for number in range(int(sys.argv[3]))}
try:
    store.write(Batch(1, rows={Table.MESSAGE: rows}))
except StoreError as error:
    assert error.full
print(*store.select("SELECT count(*) FROM message", [])[0])
"""


@pytest.mark.parametrize(
    ("deleted", "added", "left"),
    [
        pytest.param(2000, 0, 0, id="deletions larger than the WAL"),
        pytest.param(2000, 60, 60, id="payloads that need the space of the deletions"),
        pytest.param(1500, 200, 500, id="deletions beside payloads that never fit"),
        pytest.param(0, 200, 2000, id="only payloads that never fit"),
    ],
)
def test_oversized_batch_commits_in_steps(
    volume: Volume, tmp_path: Path, deleted: int, added: int, left: int
) -> None:
    rows: dict[int, Row] = {number: message("x" * 3000) for number in range(1, 2001)}
    write_store(tmp_path / "broker.db", {Table.MESSAGE: rows})
    shutil.copy(tmp_path / "broker.db", volume.outside)
    (volume.outside / "broker.db-reserve").write_bytes(bytes(VOLUME_BYTES // 8))
    volume.fill()
    result = run_python(volume, "-c", OVERSIZED_BATCH, f"{volume.folder}/broker.db", str(deleted), str(added))
    assert result.stdout.strip() == str(left), result.stderr


def free_as_advised(volume: Volume, output: str) -> None:
    advice = re.search(r"free (\d+) bytes", output)
    assert advice and "Traceback" not in output, output
    with (volume.outside / "filler").open("r+b") as file:
        file.truncate(file.seek(0, 2) - int(advice[1]) - 4096)  # the volume frees whole blocks


@pytest.mark.parametrize("has_store", [True, False])
def test_start_without_headroom_says_how_much_to_free(new_scene: NewScene, has_store: bool) -> None:
    scene = new_scene()
    if has_store:
        shutil.copy(FORMATS / "3.db", scene.volume.outside / "broker.db")
    scene.volume.fill()
    with pytest.raises(AssertionError) as failure:
        scene.start()
    free_as_advised(scene.volume, str(failure.value))
    scene.start()
    scene.check_live_traffic()


def test_compact_works_in_place_on_a_full_volume(volume: Volume, tmp_path: Path) -> None:
    rows = {number: message("x" * 50_000) for number in range(1, 201)}
    write_store(tmp_path / "broker.db", {Table.MESSAGE: rows}, {Table.MESSAGE: dict.fromkeys(range(1, 101))})
    shutil.copy(tmp_path / "broker.db", volume.outside)
    (volume.outside / "broker.db-reserve").write_bytes(bytes(MIB // 2))
    volume.fill()
    result = run_python(volume, "-m", "broker", "store", "compact", f"{volume.folder}/broker.db")
    assert result.returncode == 0, result.stderr
    assert volume.free_bytes > 4 * MIB


def test_compact_of_an_older_file_says_how_much_to_free(volume: Volume) -> None:
    shutil.copy(FORMATS / "3.db", volume.outside / "broker.db")
    volume.fill()
    command = ("-m", "broker", "store", "compact", f"{volume.folder}/broker.db")
    result = run_python(volume, *command)
    assert result.returncode == 1
    free_as_advised(volume, result.stderr)
    assert run_python(volume, *command).returncode == 0


# ---- the message log


def logged(volume: Volume) -> list[dict[str, int]]:
    segments = sorted((volume.outside / "log/v1/closed/kind=messages").rglob("*.jsonl*"))
    return [json.loads(line) for path in segments for line in open_lines(path)]


@pytest.mark.parametrize("fsync", ["interval", "ack"])
def test_message_log_leaves_room_for_the_store(new_scene: NewScene, volume: Volume, fsync: str) -> None:
    settings = (f"path={volume.folder}/log", f"fsync={fsync}", "compress=false", "maximum_bytes=1MB")
    scene = new_scene(*(f"message_log.{each}" for each in settings))
    (volume.outside / "filler").write_bytes(bytes(VOLUME_BYTES // 2))
    scene.start()
    sender = Sender(scene.client("sender"), "t", 50_000)
    codes = set()

    def is_refusing() -> bool:
        codes.update(sender.send() for _ in range(10))
        log = scene.broker.log()
        return "nearly full" in log and (FULL in codes or "records are dropped" in log)

    wait_until(is_refusing, "the log stops", 4 * WAIT)
    assert codes == ({0, FULL} if fsync == "ack" else {0})
    assert volume.free_bytes > protected_bytes(VOLUME_BYTES) - MIB // 4
    wait_until(lambda: scene.gauge("log/state") == "degraded", "the log reports it")
    scene.session("newcomer", "other")

    volume.free()
    wait_until(lambda: "messages: can be written again" in scene.broker.log(), "the log resumes")
    sender.until(0)
    assert scene.broker.stop() == 0
    recorded = sum(record.get("gap", 1) for record in logged(volume))
    assert len(sender.taken) <= recorded <= sender.number


@pytest.mark.parametrize("has_log", [True, False], ids=["after a crash", "for the first time"])
def test_message_log_starts_on_a_full_volume(new_scene: NewScene, volume: Volume, has_log: bool) -> None:
    scene = new_scene()
    setting = f"message_log.path={volume.folder}/log"
    scene.broker.start(*[setting] * has_log)
    if has_log:
        Sender(scene.client("sender"), "t").send()
        wait_until(lambda: scene.gauge("log/messages/synced") == "1", "the message is logged")
    scene.broker.kill()
    volume.fill()
    scene.broker.start(setting)
    scene.check_live_traffic()
    wait_until(lambda: scene.gauge("log/state") == "degraded", "the log reports the full volume")
    volume.free()
    wait_until(lambda: scene.gauge("log/state") == "ok", "the log resumes")
    assert scene.broker.stop() == 0
    assert [record["o"] for record in logged(volume)] == [0] * has_log + [0, 1, 2]

"""Which stores count as gone back in time, and for how long."""

import json
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from broker.cli.main import main
from tests.cluster import commands
from tests.cluster.commands import receive
from tests.cluster.harness import KEPT
from tests.conformance import wire
from tests.store.contents import write_fixed
from tests.system.rewind.sites import copy_as_crashed, open_site

FORMATS = sorted((Path(__file__).parents[2] / "store/formats").glob("*.db"))


def query(path, sql, *parameters):
    with closing(sqlite3.connect(path)) as db, db:
        return db.execute(sql, parameters).fetchall()


def epoch_of(site):
    return dict(site.node.connect().publish("$queue/q", "", 1).properties["user_property"])["epoch"]


def begin_exchange(site, payload):
    client = site.node.connect("publisher", **KEPT)
    client.send(wire.publish("t", payload, qos=2, packet_id=1))
    client.expect("PUBREC")
    client.disconnect()


def finish_exchange(site):
    reader = site.node.connect()
    reader.subscribe("t")
    site.node.connect("publisher", **KEPT).release(1)
    return receive(reader)[0].payload


@pytest.mark.parametrize(
    ("setting", "has_rebooted", "notices"),
    [
        ("fsync=always", True, 0),
        ("fsync=normal", False, 0),
        ("fsync=normal", True, 1),
        ("fsync_for=t=normal", True, 1),
    ],
)
def test_crash_is_a_rewind_only_if_commits_may_be_lost(tmp_path, setting, has_rebooted, notices):
    with open_site("backup") as site:
        site.sets.append(f"store.{setting}")
        site.restart()
        copy_as_crashed(site.store, tmp_path / "db", has_rebooted=has_rebooted)
        site.sets.pop()  # the settings from before the crash count
        site.rewind(tmp_path / "db")
        assert len(site.notices()) == notices


def test_notice_is_logged_once_and_listed_for_a_day(caplog):
    with open_site("backup") as site:
        site.rewind(site.save())
        (notice,) = site.notices()
        assert "restored from a backup: changes after 20" in notice
        for hours, expected in ((23, [notice]), (2, [])):
            site.stop()
            ((note,),) = query(site.store, "SELECT value FROM note WHERE key = '$store/rewind'")
            rewind_id, listed_at = note.split()
            older = b"%b %d" % (rewind_id, int(listed_at) - hours * 3600)
            query(site.store, "UPDATE note SET value = ? WHERE value = ?", older, note)
            site.start()
            assert site.notices() == expected
    assert caplog.messages.count(notice) == 1


@pytest.mark.parametrize("cause", ["backup", "stopped cluster"])
def test_message_from_after_the_rewind_keeps_its_identifier(cause):
    """[MQTT-4.3.3-10]"""
    with open_site(cause) as site:
        begin_exchange(site, b"old")
        site.rewind(site.save())
        begin_exchange(site, b"first")
        site.restart()
        begin_exchange(site, b"second")
        assert finish_exchange(site) == b"first"


@pytest.mark.parametrize("sample", FORMATS, ids=lambda path: path.name)
def test_backup_of_each_format_keeps_its_cursors(tmp_path, sample):
    positions = "SELECT client, log_name, acked FROM cursor JOIN log USING (epoch)"
    assert main(["store", "backup", str(shutil.copy(sample, tmp_path)), str(tmp_path / "copy")]) == 0
    with open_site("backup") as site:
        site.rewind(sample)
        expected = query(site.store, positions)
        epochs = set(query(site.store, "SELECT epoch FROM log"))
        site.rewind(tmp_path / "copy")
        assert len(site.notices()) == 1
        assert query(site.store, positions) == expected
        assert epochs.isdisjoint(query(site.store, "SELECT epoch FROM log"))


@pytest.mark.parametrize("is_marked", [True, False], ids=["this release", "earlier release"])
def test_each_restore_of_an_archive_has_its_own_epochs(tmp_path, monkeypatch, is_marked):
    with open_site("backup") as site:
        epochs = {epoch_of(site)}
        site.stop()
        shutil.copy(site.store, tmp_path / "broker.db")
        (tmp_path / "broker.toml").write_text('store.path = "broker.db"')
        monkeypatch.chdir(tmp_path)
        with monkeypatch.context() as patch:
            if not is_marked:
                patch.setattr("broker.store.repair.copying.mark_copy", lambda db, cause: None)
            assert main(["backup", "all.tar.gz", "-c", "broker.toml"]) == 0
        for folder in ("first", "second"):
            assert main(["restore", "all.tar.gz", folder]) == 0
            site.rewind(tmp_path / folder / "broker.db")
            epochs.add(epoch_of(site))
    assert len(epochs) == 3


@pytest.mark.parametrize(("cause", "is_opened"), [("backup", False), ("power loss", False), ("backup", True)])
def test_import_into_a_cluster_follows_the_same_rules(cause, is_opened):
    with open_site(cause) as single, open_site("stopped cluster") as cluster:
        begin_exchange(single, b"old")
        lost_epoch = epoch_of(single)
        path = single.save()
        if is_opened:
            single.rewind(path)
            path = single.store
        single.stop()
        cluster.stop()
        commands.run(cluster.harness, "import", path)
        cluster.start()
        assert len(cluster.notices()) == (not is_opened)
        assert epoch_of(cluster) != lost_epoch
        begin_exchange(cluster, b"new")
        assert finish_exchange(cluster) == b"new"


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ((99, [[7, 1], [60, 2]]), (50, [[7, 1]])),
        ((99, [[7, 1], [49, 1], [50, 1]]), (48, [[7, 1]])),
        (
            (9, [{"parked": [[1, 49, 70, 5], [2, 60, 61, 2]], "next": 80, "above": [20, 75]}]),
            (9, [{"parked": [[1, 49, 50, 2]], "next": 51, "above": [20]}]),
        ),
    ],
)
def test_salvage_limits_a_cursor_to_the_end_of_its_log(tmp_path, stored, expected):
    old, new = tmp_path / "old", tmp_path / "new"
    write_fixed(old)
    query(old, "UPDATE log SET newest = 50")
    query(
        old, "UPDATE cursor SET acked = ?, outstanding = ?", stored[0], json.dumps(stored[1]).replace(" ", "")
    )
    main(["store", "salvage", str(old), str(new)])
    acked, outstanding = query(new, "SELECT acked, outstanding FROM cursor JOIN log USING (epoch)")[0]
    assert (acked, json.loads(outstanding)) == expected

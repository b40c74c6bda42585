"""Users, rules, bans and online events cover all nodes."""

import json

import pytest

from tests.auth.support import entry
from tests.cluster.harness import KEPT
from tests.cluster.test_admin import Admin
from tests.support.nats import WAIT_SECONDS, wait_for

ANN = {"user_name": "ann", "password": b"ann-secret"}


def files(folder):
    if not folder.exists():
        folder.mkdir()
        (folder / "passwords").write_text(entry("ann") + entry("bob"))
        (folder / "rules").write_text(f"# {folder.name}\nuser ann\ntopic #\n")
    return {"auth.password_file": str(folder / "passwords"), "acl.file": str(folder / "rules")}


@pytest.mark.parametrize("second_folder", ["a", "b"])
def test_change_applies_on_all_nodes(cluster, tmp_path, capsys, second_folder):
    other = cluster.node(files(tmp_path / second_folder), name="b")
    admin = Admin(cluster, files(tmp_path / "a"))
    other.connect("plug", **ANN)
    added = admin.request("POST", "users", {"user_name": "eve", "password": "x", "rules": ["read a"]})
    assert added == (200, {"status": "added", "nodes": ["a", "b"], "warnings": []})
    other.connect("lamp", user_name="eve", password=b"x")
    assert "removed ann on a, b" in admin.ctl(capsys, "user", "delete", "ann").out
    wait_for(lambda: admin.column("clients", "client_id") == ["lamp"], "the removed user to leave")


@pytest.mark.parametrize("is_edited", [False, True])
def test_node_catches_up_with_changes_that_are_newer_than_its_files(cluster, tmp_path, capsys, is_edited):
    settings = files(tmp_path / "b")
    admin = Admin(cluster, files(tmp_path / "a"))
    admin.request("POST", "users", {"user_name": "eve", "password": "x", "rules": ["read a"]})
    admin.ctl(capsys, "user", "delete", "ann")
    if is_edited:
        (tmp_path / "b/passwords").write_text(entry("ann"))
    late = cluster.node(settings, name="b")
    late.connect("plug", reason=0 if is_edited else 0x87, **ANN)
    late.connect("lamp", reason=0x87 if is_edited else 0, user_name="eve", password=b"x")
    assert ("differ" in admin.ctl(capsys, "nodes").out) == is_edited
    assert f"pybroker_cluster_differing_files {2 * is_edited}" in admin.get("/metrics")


def test_missing_file_is_not_replaced_by_one_change(cluster, tmp_path):
    admin = Admin(cluster, files(tmp_path / "a"))
    (tmp_path / "a/rules").unlink()
    status, body = admin.request("POST", "users", {"user_name": "eve", "password": "x", "rules": ["read a"]})
    assert status == 422 and "rules is missing" in body["error"]
    assert not (tmp_path / "a/rules").exists()


def test_different_files_are_reported(cluster, tmp_path, capsys):
    cluster.node(files(tmp_path / "b"), name="b")
    admin = Admin(cluster, files(tmp_path / "a"))
    assert "warning" not in admin.ctl(capsys, "reload").out
    (tmp_path / "a/passwords").write_text(entry("ann"))
    for action in ("reload", "nodes", "status"):
        output = admin.ctl(capsys, action).out
        assert "passwords (auth.password_file) of 'b' differ" in output and "acl.file" not in output
    (tmp_path / "b/passwords").write_text("# copied\n" + entry("ann"))
    assert "warning" not in admin.ctl(capsys, "reload").out


def test_ban_reaches_present_and_later_nodes(cluster, capsys):
    admin = Admin(cluster)
    cluster.node(name="b").connect("plug")
    admin.ctl(capsys, "ban", "--client", "plug")
    wait_for(lambda: admin.column("clients", "client_id") == [], "the banned client to leave")
    later = cluster.node(name="c")
    later.connect("plug", reason=0x8A)
    admin.ctl(capsys, "unban", "--client", "plug")
    later.connect("plug")


def test_events_reach_a_subscriber_on_another_node(cluster):
    first, second = cluster.node(name="a"), cluster.node(name="b")
    events = second.broker._core.access.devices.events
    assert not events.are_wanted
    watcher = first.connect("watcher")
    watcher.subscribe("$SYS/clients/plug/+", qos=1)
    wait_for(lambda: events.are_wanted, "the other node to learn of the subscriber")
    second.connect("plug").close()
    assert [json.loads(watcher.expect("PUBLISH").payload)["online"] for _ in range(2)] == [True, False]


@pytest.mark.full
def test_client_of_a_dead_node_goes_offline(cluster):
    cluster.settings["cluster.lease"] = 4
    doomed, survivor = cluster.start_daemons(2)
    doomed.connect("plug", **KEPT)
    watcher = survivor.connect("watcher")
    watcher.subscribe("$SYS/clients/plug/offline", qos=1)
    doomed.kill()
    event = json.loads(watcher.expect("PUBLISH", timeout=WAIT_SECONDS).payload)
    assert event["reason"] == "its node was lost"

"""Users, rules, bans and online events cover all nodes."""

import json

import pytest

from tests.auth.support import entry
from tests.cluster.test_admin import Admin
from tests.support.nats import wait_for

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

"""A search finds what a row of the dashboard shows."""

import pytest

from tests.auth.support import entry
from tests.operations.admin.support import TOKEN
from tests.support.peer import Peer

READ_TOKEN = "a-token-that-only-reads"


@pytest.fixture
def plant(start, tmp_path):
    (tmp_path / "passwords").write_text(entry("ann") + entry("bob"))
    (tmp_path / "rules").write_text("user ann\ntopic write sensors/#\nuser bob\ntopic read news\n")
    files = (f"auth.password_file={tmp_path}/passwords", f"acl.file={tmp_path}/rules")
    site = start(*files, f"http.read_token={READ_TOKEN}")

    async def play():
        for client_id, user_name in (("line-3", "ann"), ("press", "bob"), ("typo", "hunter2")):
            peer = Peer(site.broker)
            await peer.connect(client_id, user_name=user_name, password=f"{user_name}-secret".encode())
            if client_id == "press":
                await peer.publish("valves/7", b"x", qos=1)

    site.run(play())
    return site


@pytest.mark.parametrize(
    ("path", "search", "by_name", "with_details"),
    [
        ("devices", "HUNTER", ["typo"], ["typo"]),
        ("devices", "line", ["line-3"], ["line-3"]),
        ("devices", "online", [], ["line-3", "press"]),
        ("devices", "denied", [], ["press"]),
        ("devices", "valves/", [], ["press"]),
        ("devices", "password_file", [], ["typo"]),
        ("clients", "MQTT 5", [], ["line-3", "press"]),
        ("users", "sensors/", [], ["ann"]),
    ],
)
def test_search(plant, path, search, by_name, with_details):
    key = "user_name" if path == "users" else "client_id"
    assert sorted(plant.column(path, key, search=search)) == by_name
    assert sorted(plant.column(path, key, search=search, details="true")) == with_details


@pytest.mark.parametrize(("token", "count"), [(TOKEN, 1), (READ_TOKEN, 0)])
def test_reader_cannot_spell_out_a_misplaced_password(plant, token, count):
    headers = {"Authorization": f"Bearer {token}"}
    target = "devices?search=hunt&details=true"
    for request in (("GET", target, None), ("POST", "requests", {"target": target})):
        assert len(plant.request(*request, headers)[1]["items"]) == count


def test_tree_is_searched_by_payload_too(site):
    site.publish_all(["plugs/1"], b"offline", retain=True)
    site.publish_all(["plugs/2"], b"online", retain=True)
    for details, names in (("false", []), ("true", ["1"])):
        found = site.get("retained-tree", prefix="plugs/", search="OFF", details=details)["items"]
        assert [each["name"] for each in found] == names


def test_problem_list_names_no_unknown_user(plant):
    assert "typo" in str(plant.get("status")["problems"])
    assert "hunter2" not in str(plant.get("status"))

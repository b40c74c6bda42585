"""A cluster lists, counts, sorts and forgets its devices as one broker would."""

import json
import random
import secrets
import time
import zlib

import pytest

from broker.cluster.device_history import KIND
from broker.operations.admin import device_removal, fleet
from broker.operations.admin.device_search import GROUPS, ORDERS
from tests.cluster.admin import Admin
from tests.cluster.harness import KEPT
from tests.cluster.support import gauge, lose, problems
from tests.conformance import wire
from tests.operations.admin.support import TOKEN
from tests.support.waiting import wait_until


@pytest.fixture
def other(cluster):
    return cluster.node(name="b")


@pytest.fixture
def admin(cluster, other):
    return Admin(cluster)


def rows(admin, *fields, **query):
    return [tuple(each[name] for name in fields) for each in admin.get("devices", **query)["items"]]


def state_of(admin, client_id):
    status, device = admin.request("GET", f"devices/{client_id}")
    return device["state"] if status == 200 else None


def lose_connection(admin, node, client_id, **options):
    node.connect(client_id, **options).drop()
    wait_until(lambda: state_of(admin, client_id) == "offline")


def refuse(node, client_id):
    client = node.client()
    client.send(wire.connect(client_id, user_name="barred"))
    client.expect("CONNACK", reason_code=0x8A)


@pytest.mark.parametrize("options", [{}, KEPT], ids=["clean", "persistent"])
def test_device_that_moves_has_one_row(admin, other, options):
    lose_connection(admin, admin.node, "plug", **options)
    other.connect("plug", **options)
    assert rows(admin, "client_id", "state", "node", "connections") == [("plug", "online", "b", 2)]
    assert rows(admin, "client_id", state="attention") == rows(admin, "client_id", state="offline") == []
    counts = admin.get("device-counts")
    assert [counts[group] for group in ("all", "online", "offline", "attention")] == [1, 1, 0, 0]
    listed = [node.run(node.broker.list_devices()) for node in (admin.node, other)]
    assert [[(each.state, each.connections) for each in devices] for devices in listed] == [
        [],
        [("online", 2)],
    ]


def test_device_with_a_long_client_id_has_one_row(admin, other):
    client_id = "x" * 400
    lose_connection(admin, admin.node, client_id)
    other.connect(client_id)
    assert rows(admin, "client_id", "state", "connections") == [(client_id, "online", 2)]


def test_refusal_on_one_node_and_connection_on_another_are_one_device(admin, other):
    other.run(other.broker.ban(user_name="barred"))
    device = other.connect("plug", user_name="ann")
    refuse(admin.node, "plug")
    assert rows(admin, "state", "node", "refusals") == [("online", "b", 1)]
    device.drop()
    wait_until(lambda: state_of(admin, "plug") == "offline")
    refuse(admin.node, "plug")
    assert rows(admin, "state", "node", "user_name", "ended_by") == [("refused", "a", "ann", "network")]


def test_program_that_returns_to_another_node_under_a_new_id_needs_no_attention(admin, other):
    lose_connection(admin, admin.node, "ha-1111", user_name="home")
    assert rows(admin, "client_id", state="attention") == [("ha-1111",)]
    time.sleep(0.3)  # the time of a connection is coarse
    other.connect("ha-2222", user_name="home")
    assert rows(admin, "client_id", state="attention") == []


def test_every_filter_and_order_gives_what_one_node_gives(make_cluster):
    def play(admin, nodes):
        generator = random.Random(7)
        admin.node.run(admin.node.broker.ban(user_name="barred"))
        clients = {}
        for _ in range(60):
            client_id = f"d{generator.randrange(12)}"
            node = nodes[generator.randrange(2) % len(nodes)]
            action = generator.choice(["connect", "connect", "drop", "disconnect", "refuse"])
            if action == "connect":
                clients[client_id] = node.connect(client_id, **(KEPT if client_id < "d4" else {}))
            elif action == "refuse":
                refuse(node, client_id)
            elif client_id in clients:
                getattr(clients.pop(client_id), action)()
                wait_until(lambda client_id=client_id: state_of(admin, client_id) == "offline")
            time.sleep(0.005)  # times have three decimals
        lists = {
            (state, order): admin.column("devices", "client_id", state=state, order=order, limit=5)
            for state in GROUPS
            for order in ORDERS
            if "active" not in order  # a drop may be noticed before or after a later packet
        }
        counts = admin.get("device-counts")
        return lists, [counts[group] for group in GROUPS]

    alone = Admin(make_cluster())
    cluster = make_cluster()
    admin = Admin(cluster)
    expected = play(alone, [alone.node])
    assert all(expected[1][:-1])
    assert play(admin, [admin.node, cluster.node(name="b")]) == expected


def test_longest_silent_comes_first_on_whichever_node(admin, other):
    for node, client_id in ((other, "c"), (admin.node, "b"), (other, "a")):
        node.connect(client_id)
        time.sleep(0.3)  # the time of a packet is coarse
    times = admin.column("devices", "active_at", order="active", limit=2)
    assert times == sorted(times) and len(set(times)) == 3


def test_refusals_and_connections_of_users_cover_all_nodes(cluster, tmp_path):
    (tmp_path / "acl").write_text("user ann\ntopic t\n")
    settings = {"acl.file": tmp_path / "acl", "http.token": TOKEN}
    other = cluster.node(settings, name="b")
    admin = Admin(cluster, settings)
    admin.token = TOKEN
    other.run(other.broker.ban(user_name="barred"))
    for number, node in enumerate((other, admin.node, other)):
        node.connect(f"c{number}", user_name="ann")
        refuse(node, "plug")
    assert admin.column("users", "connections") == [admin.get("users/ann")["connections"]] == [3]
    [refusal] = admin.get("refusals")["items"]
    assert (refusal["client_id"], refusal["count"]) == ("plug", 3)


def test_explain_uses_the_node_that_saw_the_device_last(admin, other):
    admin.node.connect("plug").disconnect()
    wait_until(lambda: state_of(admin, "plug") == "offline")
    other.run(other.broker.ban(user_name="barred"))
    refuse(other, "plug")
    assert admin.get("explain", client="plug")["findings"][0]["code"] == "connection_refused"


def test_forget_counts_a_device_once_and_spares_one_that_is_online_elsewhere(admin, other):
    for node in (admin.node, other):
        lose_connection(admin, node, "retired")
    lose_connection(admin, admin.node, "moved")
    other.connect("moved")
    status, result = admin.request("POST", "device-removals", {"search": "*", "confirm": True})
    assert (status, result["devices"], result["examples"]) == (200, 1, ["retired"])
    assert rows(admin, "client_id", "connections") == [("moved", 2)]


def test_many_long_client_ids_are_listed_through_a_small_max_payload(make_cluster):
    cluster = make_cluster(nats_config="max_payload: 65536")
    admin = Admin(cluster)
    other = cluster.node(name="b")
    names = sorted(secrets.token_hex(2000) for _ in range(60))
    for name in names:
        other.connect(name)
    assert admin.column("devices", "client_id", order="id") == names


def test_survey_continues_over_many_answers(admin, other, monkeypatch):
    monkeypatch.setattr(fleet, "DEVICES_PER_ANSWER", 2)
    for number in range(9):
        (other if number < 5 else admin.node).connect(str(number))
    assert admin.column("devices", "client_id", order="id", limit=4) == list("012345678")


def test_what_one_node_knows_counts_although_another_has_later_news(admin, other):
    other.run(other.broker.ban(user_name="barred"))
    for node in (admin.node, other):
        node.connect("tool").disconnect()
        wait_until(lambda: state_of(admin, "tool") == "offline")
    assert rows(admin, "client_id", state="attention") == [("tool",)]  # it is no one-off
    refuse(admin.node, "tool")
    assert rows(admin, "client_id", search="barred") == [("tool",)]


# ---- nodes that end


def read_records(node):
    async def read():
        return [record async for record in node.broker._core.cluster.records.scan(KIND)]

    return node.run(read())


def read_saved(node):
    return b"".join(zlib.decompress(record.value) for record in read_records(node))


def read_names(node):
    return {record.name.split()[0] for record in read_records(node)}


def test_connected_devices_of_a_dead_node_stay_listed(cluster):
    admin = Admin(cluster)
    doomed = cluster.daemon(name="b")
    for client_id, options in (("clean", {}), ("kept", KEPT)):
        doomed.connect(client_id, user_name="ann", **options).subscribe("t")
    lose(doomed, admin.node)
    found = rows(admin, "client_id", "state", "user_name", "left_reason", state="attention", order="id")
    assert found == [(name, "offline", "ann", "its node was lost") for name in ("clean", "kept")]
    assert rows(admin, "node") == rows(admin, "node", search="b", details="true") == [("b",), ("b",)]
    assert "its node was lost" in json.dumps(admin.get("explain", client="clean"))


def test_history_of_a_dead_node_stays(cluster):
    admin = Admin(cluster)
    doomed = cluster.daemon(name="b")
    doomed.connect("present").publish("t", b"x", 1)
    lose_connection(admin, doomed, "absent")
    fields = ("client_id", "address", "messages_received", "connections")
    before = rows(admin, *fields, order="id")
    wait_until(lambda: b'"network"' in read_saved(admin.node), "a save")
    lose(doomed, admin.node)
    wait_until(lambda: rows(admin, *fields, order="id") == before, lambda: rows(admin, *fields))
    assert rows(admin, "ended_by", order="id") == [("network",), ("server",)]


def test_history_outlasts_the_restart_of_all_nodes(cluster):
    admin = Admin(cluster)
    other = cluster.node(name="b")
    for node, client_id in ((admin.node, "near"), (other, "far")):
        lose_connection(admin, node, client_id)
    fields = ("client_id", "state", "address", "left_reason", "connections", "node")
    before = rows(admin, *fields, order="id")
    for _ in range(2):
        other.stop()
        admin.node.stop()
        admin = Admin(cluster)
        other = cluster.node(name="b")
        wait_until(lambda admin=admin: rows(admin, *fields, order="id") == before)


def test_rolling_restart_keeps_the_details_of_a_persistent_device(cluster):
    other = cluster.node(name="b")
    admin = Admin(cluster)
    device = admin.node.connect("meter", **KEPT)
    device.publish("t", b"x", 1)
    device.drop()
    wait_until(lambda: state_of(admin, "meter") == "offline")
    fields = ("address", "messages_received", "connections", "node")
    before = rows(admin, *fields)
    admin.node.stop()
    wait_until(lambda: [each.address for each in other.run(other.broker.list_devices())] == [before[0][0]])
    other.stop()
    admin = Admin(cluster)
    wait_until(lambda: rows(admin, *fields) == before and admin.column("sessions", "client_id"))


@pytest.mark.parametrize("is_alone", [True, False], ids=["all nodes are cut off", "one is"])
def test_outage_counts_no_connection_twice(cluster, monkeypatch, is_alone):
    monkeypatch.setattr("broker.cluster.device_history.SAVE_SECONDS", 0.1)
    link = cluster.proxy()
    admin = Admin(cluster, servers=link.url, lease=4)
    other = cluster.node(name="b", **({"servers": link.url, "lease": 4} if is_alone else {}))
    wait_until(lambda: len(admin.get("nodes")["items"]) == 2)
    lose_connection(admin, admin.node, "plug", **KEPT)
    time.sleep(1)
    link.cut()
    wait_until(lambda: gauge(admin.node, "state") == "fenced")
    assert [(each["name"], each["state"]) for each in admin.get("nodes")["items"]] == [
        ("a", "unknown"),
        ("b", "unknown"),
    ]
    if not is_alone:
        wait_until(
            lambda: any(each.address for each in other.run(other.broker.list_devices())), "the takeover"
        )
        time.sleep(1)
    link.heal()
    wait_until(lambda: [each["state"] for each in admin.get("nodes")["items"]] == ["live", "live"])
    time.sleep(1)
    assert rows(admin, "client_id", "connections", "messages_received", "node") == [("plug", 1, 0, "a")]


def test_former_history_stays_in_nats_while_a_full_store_keeps_it_from_being_saved(cluster, monkeypatch):
    monkeypatch.setattr("broker.cluster.device_history.SAVE_SECONDS", 0.1)
    admin = Admin(cluster)
    other = cluster.node(name="b")
    lose_connection(admin, other, "plug")
    with monkeypatch.context() as patch:
        quota = admin.node.broker._core.cluster.quota
        patch.setattr(
            quota,
            "__class__",
            type("Full", (type(quota),), {"is_full": property(lambda _: True, lambda *_: None)}),
        )
        other.stop()
        wait_until(lambda: rows(admin, "remembered_by") == [("a",)])
        time.sleep(0.5)
        assert b"plug" in read_saved(admin.node)
    own = {admin.node.broker._core.cluster.process_id}
    wait_until(lambda: read_names(admin.node) == own)
    assert rows(admin, "client_id", "connections") == [("plug", 1)]


def test_forgotten_device_stays_forgotten_when_its_node_dies(cluster):
    admin = Admin(cluster)
    doomed = cluster.daemon(name="b")
    for client_id in ("retired", "kept"):
        lose_connection(admin, doomed, client_id)
    wait_until(lambda: b"kept" in read_saved(admin.node), "a save")
    assert admin.request("POST", "device-removals", {"search": "retired", "confirm": True})[0] == 200
    lose(doomed, admin.node)
    assert wait_until(lambda: rows(admin, "client_id")) == [("kept",)]


def test_forget_spares_a_session_that_has_moved_without_its_device(cluster, monkeypatch):
    """Its former node may have died before it saved a later connection."""
    monkeypatch.setattr(device_removal, "MAX_INTERVAL_SECONDS", 0)
    admin = Admin(cluster)
    other = cluster.node(name="b")
    lose_connection(admin, other, "meter", **KEPT)
    other.stop()
    lose_connection(admin, admin.node, "local", **KEPT)
    wait_until(
        lambda: len(rows(admin, "client_id")) == 2 and None not in admin.column("devices", "active_at")
    )
    time.sleep(1.5)
    assert admin.request("POST", "device-removals", {"silent_for": 1})[1]["examples"] == ["local"]


def test_denial_on_a_former_node_does_not_mark_a_device_that_works_here(cluster, tmp_path):
    (tmp_path / "acl").write_text("topic allowed\n")
    settings = {"acl.file": tmp_path / "acl", "http.token": TOKEN}
    other = cluster.node(settings, name="b")
    admin = Admin(cluster, settings)
    admin.token = TOKEN
    for node, client_id, count in ((other, "plug", 2), (admin.node, "plug", 1), (admin.node, "lamp", 2)):
        client = node.connect(client_id)
        for _ in range(count):
            client.send(wire.publish("forbidden", b"", qos=1, packet_id=client.next_id()))
            client.expect("PUBACK", reason_code=0x87)
    assert rows(admin, "client_id", "denied_writes", order="denials") == [("plug", 3), ("lamp", 2)]
    other.connect("fan").send(wire.publish("forbidden", b""))
    wait_until(lambda: len(rows(admin, "client_id", state="denied")) == 3)
    admin.node.connect("fan")
    other.stop()
    wait_until(
        lambda: (
            len(read_names(admin.node)) == 1
            and b"fan" in read_saved(admin.node)
            and admin.get("devices/fan")["denied_writes"]
        )
    )
    assert rows(admin, "is_denied", "denied_writes", search="fan") == [(False, 1)]


def test_node_of_the_previous_release_is_named_as_missing(cluster, previous_release):
    old = cluster.daemon({"http.listen": "127.0.0.1:0"}, name="b", root=previous_release)
    admin = Admin(cluster)
    admin.node.connect("near")
    old.connect("far")
    for path in ("devices", "device-counts", "handlers"):
        assert admin.get(path)["unreachable"] == ["b"]
    assert sorted(admin.column("clients", "client_id")) == ["far", "near"]
    assert admin.get("devices/far")["node"] == "b"
    assert old.get("/api/v1/devices")[0] == 200
    assert "the node 'b' runs an earlier release" in problems(admin.node)

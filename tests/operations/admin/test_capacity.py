"""What operators see of shortages, slowed publishers and refused clients."""

import logging
import re
import subprocess
from pathlib import Path

import pytest

from broker import HookBase
from broker.cli.main import main
from broker.errors import NotAuthorized
from broker.packet.packets import Puback, Publish
from broker.session import survey
from tests.operations.admin.prometheus import unpacked_prometheus  # noqa: F401
from tests.support.made import hook
from tests.support.peer import Peer
from tests.support.tools import require_tool

ODD_ID = 'a "b" \\ <i>\u202e'


def samples(site):
    return dict(re.findall(r"(?m)^pybroker_(.+) (\S+)$", site.get("/metrics")))


def try_to_connect(site, client_id, **fields):
    async def connect():
        return (await Peer(site.broker).connect(client_id, **fields)).reason_code

    return site.run(connect())


@pytest.mark.parametrize("has_store", [False, True])
def test_usage_is_the_same_everywhere(start, tmp_path, has_store):
    site = start("capacity.maximum_bytes=8000000", *[f"store.path={tmp_path / 'b.db'}"] * has_store)
    capacity = site.get("capacity")
    metrics = samples(site)
    assert (capacity["memory"]["limit_bytes"], capacity["memory"]["maximum_bytes"]) == (5_000_000, 8_000_000)
    assert metrics["memory_stored_limit_bytes"] == "5000000"
    assert bool(capacity["disk"]) == ("disk_stored_limit_bytes" in metrics) == has_store
    if has_store:
        assert 0 < capacity["disk"]["used_bytes"] == int(metrics["disk_used_bytes"])


@pytest.mark.parametrize("sessions_per_step", [7, 30, 1000])
def test_largest_backlogs(start, monkeypatch, sessions_per_step):
    monkeypatch.setattr(survey, "SESSIONS_PER_STEP", sessions_per_step)
    monkeypatch.setattr(survey, "PAUSE_SECONDS", 0)
    site = start("capacity.sweep_interval=0")
    names = [f"device-{number}" for number in range(29)] + [ODD_ID + "x" * 200]
    for number, name in enumerate(names):
        site.connect(name, str(number), offline=True)
        site.publish_all([str(number)] * number, qos=1)
    for _ in range(5):
        site.run(site.broker.sweep())
    backlogs = site.get("capacity")["backlogs"]
    assert [each["client_id"] for each in backlogs] == names[:-21:-1]
    assert [each["queued"] for each in backlogs] == list(range(29, 9, -1))
    metrics = samples(site)
    sizes = site.column("sessions", "message_bytes")
    assert (metrics["backlogs"], metrics["backlogs_bytes"]) == ("29", str(sum(sizes)))
    label = 'a \\"b\\" \\\\ <i>\u202e' + "x" * (128 - len(ODD_ID))
    assert metrics[f'session_backlog_bytes{{client_id="{label}"}}'] == str(max(sizes))
    assert sum(name.startswith("session_backlog_bytes") for name in metrics) == 20


def test_slowed_publisher_is_named_until_it_may_continue(start, capsys):
    site = start("limits.maximum_queued_bytes=20000")
    viewer = site.connect(ODD_ID, "#")
    camera = site.connect("camera")

    async def send_frame():
        camera.send(Publish("frame", bytes(22_000), 1, packet_id=1))
        return await viewer.expect(Publish)

    async def acknowledge(frame):
        viewer.send(Puback(frame.packet_id))
        await camera.expect(Puback)

    def state():
        [slowed] = site.get("capacity")["slowed"]
        assert (slowed["publisher"], slowed["subscriber"], slowed["count"]) == ("camera", ODD_ID, 1)
        metrics = samples(site)
        return slowed["waiting"], metrics["publishers_slowed"], metrics["publisher_slowdowns_total"]

    frame = site.run(send_frame())
    assert state() == (True, "1", "1")
    assert main(["ctl", "--url", str(site.http_port), "capacity"]) == 0
    printed = capsys.readouterr().out
    assert re.search(r'camera +a "b" \\ <i>\\u202e +yes', printed) and "Refused clients: none" in printed
    site.run(acknowledge(frame))
    assert state() == (False, "0", "1")


class RefuseMallory(HookBase):
    def on_connect(self, client, packet):
        if packet.user_name == "mallory":
            raise NotAuthorized("not you (capacity.maximum_bytes)")


@pytest.mark.parametrize(
    ("setting", "user_name", "cause", "is_full"),
    [
        ("capacity.maximum_connections=1", "ann", "connections", True),
        ("capacity.maximum_sessions=1", "ann", "sessions", True),
        ("capacity.maximum_bytes=1000000", "ann", "memory", True),
        ("capacity.maximum_connections_per_user=1", "ann", "connections_per_user", False),
        ("capacity.maximum_connections=10", "mallory", "not_authorized", False),
    ],
)
def test_refusals_and_readiness(start, monkeypatch, caplog, setting, user_name, cause, is_full):
    caplog.set_level(logging.WARNING)
    site = start(setting, hooks=[RefuseMallory()])
    site.connect("first", user_name="ann")
    if cause == "memory":
        site.broker._core.budget.reserve(950_000)
    assert ("warnings" in site.get("/ready")) == is_full
    assert try_to_connect(site, ODD_ID, user_name=user_name) >= 0x80

    capacity = site.get("capacity")
    assert [(each["cause"], each["count"]) for each in capacity["refused"]] == [(cause, 1)]
    assert [(each["client_id"], each["cause"]) for each in capacity["recently_refused"]] == [(ODD_ID, cause)]
    assert samples(site)[f'clients_refused_total{{cause="{cause}"}}'] == "1"
    assert site.get("status")["values"][f"refused/{cause}"] == 1

    monkeypatch.setattr("broker.operations.admin.capacity.UNREADY_SECONDS", 1000)
    status, body = site.request("GET", "/ready")
    assert status == (503 if is_full else 200)
    assert not is_full or setting.partition("=")[0] in body["error"]
    site.get("/health")
    monkeypatch.setattr("broker.operations.admin.capacity.UNREADY_SECONDS", 0)
    site.get("/ready")  # clients with a session must be able to return


def test_broker_is_ready_again_as_soon_as_there_is_room(start):
    site = start("capacity.maximum_sessions=1")
    site.connect("first")
    assert try_to_connect(site, "second") == 0x97
    site.request("DELETE", "sessions/first")
    assert site.get("/ready") == {"status": "ready"}


def test_broker_stays_ready_when_stored_data_has_stopped_growing(start):
    site = start("capacity.maximum_bytes=1000000")
    site.broker._core.budget.reserve(700_000)
    assert try_to_connect(site, "new") == 0
    [warning] = site.get("/ready")["warnings"]
    assert "capacity.maximum_bytes" in warning and site.get("status")["warnings"] == [warning]


def test_documented_alert_rules_are_valid(start, tmp_path):
    site = start(f"store.path={tmp_path / 'b.db'}")
    site.connect("away", "t", offline=True)
    site.publish_all(["t"], qos=1)
    manual = (Path(__file__).parents[3] / "docs/operations/monitoring.md").read_text()
    rules = re.search(r"(?s)```yaml\n(groups:.*?)```", manual)[1]
    assert set(re.findall(r"pybroker_(\w+)", rules)) <= {name.partition("{")[0] for name in samples(site)}
    (tmp_path / "rules.yml").write_text(rules)
    command = [require_tool("promtool", install="prometheus"), "check", "rules", "rules.yml"]
    subprocess.run(command, cwd=tmp_path, check=True)


def test_metrics_count_the_listed_problems(start):
    for hooks in ([], [hook(store_retained=lambda message: None)]):
        site = start(hooks=hooks)
        count = len(site.get("status")["problems"])
        assert count >= len(hooks)
        assert samples(site)["problems"] == str(count)


@pytest.mark.parametrize("is_offline", [True, False])
def test_limit_of_a_backlog_is_the_size_at_which_it_stops(start, is_offline):
    site = start("capacity.maximum_bytes=8000000")
    site.connect("archive", "news", offline=is_offline)

    def fill(count):
        for number in range(count):
            site.publish_all(["news"], bytes([number]) * 50_000, qos=1)
        [backlog] = site.get("capacity")["backlogs"]
        return backlog

    limit_bytes = fill(3)["limit_bytes"]
    assert limit_bytes < 8_000_000
    assert int(samples(site)['session_limit_bytes{client_id="archive"}']) == pytest.approx(
        limit_bytes, rel=0.01
    )
    if is_offline:
        assert fill(200)["bytes"] == pytest.approx(limit_bytes, rel=0.05)


@pytest.mark.parametrize("has_store", [False, True])
def test_report_says_what_uses_the_room(start, tmp_path, capsys, has_store):
    site = start(*[f"store.path={tmp_path / 'b.db'}"] * has_store)
    site.connect("archive", "news", "$stream/plant", offline=True)
    for topic, count in (("news", 1), ("$queue/jobs", 2), ("plant", 3)):
        site.publish_all([topic] * count, bytes(100_000), qos=1)
    site.publish_all([f"cameras/{number}" for number in range(4)], bytes(100_000), retain=True)
    site.publish_all(["logo"], bytes(190_000), retain=True)
    capacity = site.get("capacity")
    found = {each["kind"]: (round(each["bytes"], -5), each["place"]) for each in capacity["contents"]}
    place = "disk" if has_store else "memory"
    assert found == {
        "retained": (600_000, "memory and disk" if has_store else "memory"),
        "streams": (300_000, place),
        "queues": (200_000, place),
        "backlogs": (100_000, found["retained"][1]),
    }
    assert [(each["kind"], each["name"]) for each in capacity["logs"]] == [
        ("stream", "plant"),
        ("queue", "jobs"),
    ]
    sizes = site.get("retained-sizes")["items"]
    assert [(each["topic"], each["messages"]) for each in sizes[:3]] == [
        ("cameras", 4),
        ("logo", 1),
        ("cameras/3", 1),
    ]
    assert main(["ctl", "--url", str(site.http_port), "capacity"]) == 0
    assert re.search(r"(?s)retained .*queue +jobs", capsys.readouterr().out)


def test_report_has_the_limits_on_counts(start):
    site = start("capacity.maximum_retained_messages=2", "capacity.maximum_connections=6")
    site.publish_all(["a", "b"], retain=True)
    site.connect("one")
    found = {each["setting"]: (each["used"], each["maximum"]) for each in site.get("capacity")["limits"]}
    assert found["capacity.maximum_retained_messages"] == (2, 2)
    assert found["capacity.maximum_connections"] == (1, 6)

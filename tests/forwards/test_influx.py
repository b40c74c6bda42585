"""Forwards to Debian's InfluxDB and VictoriaMetrics. A mock gives the answers of other versions."""

import json
import string
import threading
import time
from datetime import datetime

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from broker.cli.main import main
from tests.forwards.support import HTTP, Plant, forward
from tests.support.effort import examples
from tests.support.influxdb import InfluxDb, VictoriaMetrics
from tests.support.waiting import wait_until

CLIMATE = {"tags": {"machine": "{machine}"}, "fields": {"celsius": "$.sensor.temperature"}}
ONE_FIELD = {"fields": {"v": "$.v"}}
TRAPS = ["", "a\nother v=1", "a\\", "a\\,b=c", "a\\\\b", "C:\\dir", 'a",b="c', "a,b=c d", "#", " ", "\ud800"]
PLAIN = set(string.ascii_letters + string.digits + " ,=#é")  # never a reason for a dead letter
RENAMED = ("time", "_time", "topic")
TEXTS = st.text('a ,="\\#é', max_size=5) | st.text(max_size=5) | st.sampled_from(TRAPS)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with InfluxDb(tmp_path_factory.mktemp("influxdb"), max_body_bytes=50_000) as server:
        yield server


@pytest.fixture
def influx(server):
    empty(server)
    return server


def empty(influx):
    influx.query("DROP DATABASE home")
    influx.query("CREATE DATABASE home")


def to_influx(url, **settings):
    return forward(url, format="influx", **settings)


def read_points(influx):
    """Return the points of all measurements in the order of their times, without the time and the topic."""
    rows = influx.query("SELECT * FROM /.*/")
    return [{name: row[name] for name in row.keys() - {"time", "topic"}} for row in rows]


def test_readings_arrive_and_lamps_are_skipped(influx, ctl):
    fields = CLIMATE["fields"] | {"humidity": "$.Humidity"}
    options = CLIMATE | {"measurement": "my climate", "fields": fields, "missing": "skip"}
    with Plant(to_influx(influx.url, **options), http=HTTP) as plant:
        plant.send(21, {"state": "ON"}, 21.5, b"online", float("nan"), machine="hall, east")
        [status] = json.loads(ctl(plant, "forwards", "--json"))
    assert [status[each] for each in ("state", "saved", "skipped", "nulls")] == ["working", 2, 3, 1]
    assert {"column": "celsius", "value": "21.5"} in status["last_row"]
    assert status["empty_columns"] == ["humidity"]
    rows = influx.query("""SELECT * FROM "my climate" WHERE topic = 'plant/hall, east/state'""")
    assert [(each["machine"], each["celsius"]) for each in rows] == [("hall, east", 21), ("hall, east", 21.5)]


@pytest.mark.parametrize(
    ("options", "payload", "expected"),
    [
        ({}, b"21.5\n", {"value": 21.5}),
        ({}, b"[1, 2e30]", {"value_0": 1, "value_1": 2e30}),
        ({}, {"a": {"b": 1, "c": [2]}, "on": True, "id": "7", "x": None}, {"a_b": 1, "a_c_0": 2, "on": 1}),
        ({}, {"contact": False, "battery": 97}, {"contact": 0, "battery": 97}),
        ({"missing": "skip"}, {"water_leak": True}, {"water_leak": 1}),
        ({}, b"true", {"value": 1}),
        ({}, b'{"a": nan, "b": 1}', {"b": 1}),
        ({}, {"time": 5, "topic": 6}, {"time_": 5, "topic_": 6}),
        ({"tags": {"id": "$.id"}, "time": "$.at"}, {"id": 7, "at": 1.7e9, "v": 1}, {"id": "7", "v": 1}),
        ({"tags": {"a": "$.a", "b": "$.b", "c": "user_name"}}, {"a": "", "v": 1}, {"v": 1}),
        ({"types": {"s": "boolean", "a_b": "text"}}, {"s": "ON", "a": {"b": 7}}, {"s": True, "a_b": "7"}),
        ({"types": {"v": "integer"}}, {"v": 2**63 - 1}, {"v": 2**63 - 1}),
        ({"types": {"v": "integer"}, "unfit": "null"}, {"v": 1.5, "w": 1, "\n": 2}, {"w": 1}),
        ({"fields": {"s": "payload"}, "types": {"s": "text"}, "tags": {"a": "$.a"}}, b"ON", {"s": "ON"}),
        (ONE_FIELD, {"v": "21.5", "w": 1}, {"v": 21.5}),
        (ONE_FIELD, {"v": None}, None),
        (ONE_FIELD | {"tags": {"a": "$.a"}, "time": "$.at", "missing": "skip"}, {"a": "\n", "at": 0}, None),
        ({"missing": "skip"}, {"state": "ON"}, None),
        ({}, {"state": "ON"}, 'has no number (missing = "skip"'),
        (ONE_FIELD | {"tags": {"a": "$.a"}}, {"a": 1}, "has no $.v ("),
        (ONE_FIELD, {"v": "unavailable"}, "must be a finite number, got 'unavailable'"),
        (ONE_FIELD, {"v": 10**400}, "must be a finite number"),
        ({"types": {"v": "integer"}}, {"v": 2**63}, "64 bits"),
        ({}, {"a_b": 1, "a": {"b": 2}}, "two values for the field 'a_b'"),
        ({}, {"a": [0] * 1000}, {f"a_{index}": 0 for index in range(1000)}),
        ({}, {"a": [0] * 1001}, "more than 1000 numbers"),
        ({}, {"a" * 300: {"": 1}}, "1 to 256 characters"),
        ({}, b"[" * 33 + b"]" * 33, "more than 32 levels"),
        ({"time": "$.at"}, {"v": 1}, "has no $.at"),
        ({"time": "$.at", "unfit": "null"}, {"v": 1, "at": "2030-01-01T00:00:00"}, "state the zone"),
        ({"time": "$.at"}, {"v": 1, "at": 3600}, "must be an ISO 8601 time"),
        ({"time": "$.at"}, {"v": 1, "at": "9999-01-01T00:00Z"}, "must be an ISO 8601 time"),
    ],
)
def test_payload_becomes_a_point_or_a_dead_letter(influx, options, payload, expected):
    with Plant(to_influx(influx.url, **options)) as plant:
        plant.send(payload)
        errors = plant.errors()
    assert read_points(influx) == ([expected] if isinstance(expected, dict) else [])
    assert expected in errors[0] if isinstance(expected, str) else errors == []


@pytest.mark.parametrize(
    ("at", "zone"),
    [
        (1893456000.25, ""),
        (1893456000250, ""),
        ("2030-01-01T01:00:00.25", "+01:00"),
        ("2030-01-01T00:00:00.25", "UTC"),
    ],
)
def test_repeat_adds_no_point_and_devices_stay_apart(influx, at, zone):
    with Plant(to_influx(f"{influx.url}&precision=ns", time="$.at", time_zone=zone)) as plant:
        for machine in ("press", "lathe", "press"):
            plant.send({"at": at, "v": 1}, machine=machine)
    assert [each["time"] for each in influx.query("SELECT v FROM history")] == [1893456000250000000] * 2


@pytest.mark.parametrize(
    ("options", "first", "second", "replaced"),
    [
        ({"types": {"occupancy": "boolean"}}, {"occupancy": True}, {"occupancy": False}, "'occupancy'"),
        ({}, {"id": 5, "celsius": 16.2, "humidity": 22}, {"id": 77, "celsius": -18.5}, "'id'"),
        ({"tags": {"id": "$.id"}}, {"id": 5, "celsius": 16.2}, {"id": 77, "celsius": -18.5}, None),
        ({}, {"v": 1}, {"v": 1.0}, None),
        ({}, {"v": 1}, {"w": 2}, None),
        ({}, {"v": 1}, {"v": 2, "at": 1893456001}, None),
    ],
)
def test_reading_that_replaces_another_is_a_problem(webhook, caplog, options, first, second, replaced):
    webhook.answer = lambda request: (204, {}, "")
    at = {"at": 1893456000}
    with Plant(to_influx(webhook.url, time="$.at", **options)) as plant:
        plant.send(at | first)
        plant.send(at | {"v": 3}, machine="lathe")
        plant.send(at | second)
        problems = plant.problems()
    if replaced is None:
        assert problems == ""
    else:
        assert f"replaced the field {replaced}" in problems and "plant/press/state" in problems
        assert f"replaced the field {replaced}" in caplog.text
    assert webhook.requests[-1].body.endswith(f" {(at | second)['at']}000000000\n")


def test_only_recent_series_are_compared(webhook, monkeypatch):
    monkeypatch.setattr("broker.forwards.influx.MAX_REMEMBERED_CHARACTERS", 300)
    webhook.answer = lambda request: (204, {}, "")
    with Plant(to_influx(webhook.url, time="$.at", tags={"id": "$.id"})) as plant:
        plant.send(*({"at": 1893456000, "id": n % 10, "v": n} for n in range(11)))
        assert plant.problems() == ""
        plant.send(*({"at": 1893456000 + n, "id": 1, "v": n} for n in range(10)))
        plant.send({"at": 1893456000, "id": 0, "v": 0})
        assert "replaced the field 'v'" in plant.problems()


def test_payload_source_reads_padded_numbers_and_the_last_row_shows_them(influx, ctl):
    with Plant(to_influx(influx.url, fields={"value": "payload"}), http=HTTP) as plant:
        plant.send(b"00123", b"+4.5", b"21.5")
        assert "value='21.5'" in ctl(plant, "forwards")
    assert [each["value"] for each in read_points(influx)] == [123, 4.5, 21.5]


def test_message_without_a_point_is_not_counted_as_saved_in_a_batch(influx, ctl):
    influx.query("DROP DATABASE home")
    with Plant(to_influx(influx.url), http=HTTP) as plant:
        plant.send(b"1", b"2", b"nan", b"3", b"nan", b"4")
        influx.query("CREATE DATABASE home")
        plant.wait()
        [status] = json.loads(ctl(plant, "forwards", "--json"))
    assert (status["saved"], status["skipped"], len(read_points(influx))) == (4, 2, 4)


def test_time_is_that_of_the_arrival(influx):
    with Plant(to_influx(influx.url, fields={"at": "received_at"}, types={"at": "text"})) as plant:
        plant.send(b"")
    [point] = influx.query("SELECT * FROM history")
    assert point["time"] == 1000 * round(datetime.fromisoformat(point["at"]).timestamp() * 1e6)


@settings(max_examples=examples(50), suppress_health_check=list(HealthCheck), deadline=None)
@given(texts=st.lists(TEXTS.filter(lambda text: text not in RENAMED), min_size=5, max_size=20))
@example(texts=TRAPS)
def test_any_text_is_read_back_unchanged_or_is_a_dead_letter(influx, texts):
    empty(influx)
    documents = []
    for text in texts:
        parts = [{"the tag": text}, {"the note": text}, {text: 1}]
        documents += [*parts, parts[0] | parts[2] | parts[1]]
    documents = [each | {"the number": number} for number, each in enumerate(documents)]
    options = {"tags": {"the tag": "$['the tag']"}, "types": {"the note": "text"}}
    with Plant(to_influx(influx.url, **options)) as plant:
        plant.send(*documents)
        dead = [json.loads(each.message.payload) for each in plant.dead_letters()]
    assert all(set("".join(map(str, [*each, *each.values()]))) - PLAIN or "" in each for each in dead)
    saved = [each for each in documents if each not in dead]
    assert read_points(influx) == [dict(each.items() - {("the tag", "")}) for each in saved]


def test_refused_points_are_dead_letters_at_once_and_the_others_are_saved(influx, ctl):
    influx.request("/write?db=home", 'history,topic=old mode="eco"')
    with Plant(to_influx(influx.url), http=HTTP) as plant:
        plant.send(*({"v": n} | ({"mode": 1} if n % 20 == 7 else {}) for n in range(60)))
        assert ["field type conflict" in each and "`types`" in each for each in plant.errors()] == [True] * 3
        assert json.loads(ctl(plant, "forwards", "--json"))[0]["saved"] == 57
        assert influx.count("v", "history") == 57
        plant.reload(to_influx(influx.url, types={"mode": "text"}))
        ctl(plant, "dead", "history", "--retry", "all")
        plant.wait_for_handlers()
    assert [each["v"] for each in influx.query("SELECT v FROM history")] == list(range(60))


def test_point_beyond_the_retention_is_a_dead_letter(influx):
    influx.query("CREATE RETENTION POLICY week ON home DURATION 7d REPLICATION 1 DEFAULT")
    with Plant(to_influx(influx.url, time="$.at")) as plant:
        plant.send({"at": "2001-01-01T00:00Z", "v": 1}, {"at": "2099-01-01T00:00Z", "v": 2})
        [error] = plant.errors()
    assert "beyond retention policy" in error and read_points(influx) == [{"v": 2}]


def test_backlog_for_a_missing_database_is_split_to_fit_the_server(influx):
    influx.query("DROP DATABASE home")
    with Plant(to_influx(influx.url, types={"note": "text"})) as plant:
        plant.send(*({"v": n, "note": "x" * (60_000 if n == 5 else 20_000)} for n in range(10)))
        plant.use_up_retries()
        assert 'database not found: \\"home\\"' in plant.problems() and plant.errors() == []
        influx.query("CREATE DATABASE home")
        plant.wait()
        [error] = plant.errors()
    assert "413" in error and [each["v"] for each in read_points(influx)] == [0, 1, 2, 3, 4, 6, 7, 8, 9]


def test_large_batch_takes_several_requests(webhook):
    webhook.answer = lambda request: 503
    with Plant(to_influx(webhook.url, types={"note": "text"})) as plant:
        plant.send(*({"note": "x" * 100_000} for _ in range(14)))
        webhook.requests.clear()
        webhook.answer = lambda request: (204, {}, "")
        plant.wait()
    counts = [each.body.count("\n") for each in webhook.requests]
    assert (sum(counts), max(counts)) == (14, 5)


@pytest.mark.parametrize(
    ("path", "cause"),
    [
        ("/write", "database is required"),
        ("/api/v2/write", "404"),
        ("/", "the whole write URL"),
        ("/write?db=home&rp=no", "policy not found"),
    ],
)
def test_wrong_url_is_an_outage(influx, path, cause):
    with Plant(to_influx(influx.origin + path)) as plant:
        plant.send(b"1", b"2")
        plant.use_up_retries()
        assert cause in plant.problems() and plant.errors() == []
        assert plant.reload(to_influx(influx.url)).warnings == []
    assert read_points(influx) == [{"value": 1}, {"value": 2}]


def test_webhook_that_meets_influxdb_names_the_format(influx):
    with Plant(forward(influx.url)) as plant:
        plant.send(1)
        assert 'set format = "influx"' in plant.errors()[0]
        assert 'set format = "influx"' in str(plant.reload(forward(influx.url)))


def test_misspelt_name_in_types_is_listed(influx, ctl):
    with Plant(to_influx(influx.url, types={"a.b": "integer", "c": "integer"}), http=HTTP) as plant:
        plant.send({"a": {"b": 1}, "c": 2})
        assert json.loads(ctl(plant, "forwards", "--json"))[0]["empty_columns"] == ["a.b"]


def test_wrong_password_is_found_by_check_and_corrected_by_a_reload(tmp_path, capsys, caplog):
    def check():
        assert main(["check", str(tmp_path / "broker.toml")]) == 0
        return "".join(capsys.readouterr())

    secret = tmp_path / "password"
    secret.write_text("hush-wrong")
    with InfluxDb(tmp_path, password="hush&right") as influx:
        history = to_influx(influx.url.replace("//", "//admin:{secret}@"), secret_file=str(secret))
        lines = [f"{name} = {json.dumps(value)}" for name, value in history.items()]
        (tmp_path / "broker.toml").write_text(
            "\n".join(['listen = "tcp://127.0.0.1:0"', "[[forwards]]", *lines])
        )
        shown = check()
        assert "would keep its messages" in shown and "401" in shown
        with Plant(history) as plant:
            plant.expect_problem("authorization failed")
            plant.send(b"1")
            assert "hush" not in shown + plant.problems() + caplog.text
            secret.write_text("hush&right")
            assert "would keep" not in check() and read_points(influx) == []
            plant.reload(history)
        assert read_points(influx) == [{"value": 1}]


@pytest.mark.parametrize(
    ("status", "body", "is_refused"),
    [
        (422, '{"message":"failure writing points to database: partial write: field type conflict"}', True),
        (400, '{"error":"partial write of line protocol occurred"}', True),
        (400, '{"error":"parsing failed for write_lp endpoint"}', True),
        (400, "Client sent an HTTP request to an HTTPS server.", False),
        (422, "too many databases", False),
        (401, "unknown: Token hush-token", False),
        (500, "partial write", False),
        (200, "<html>Sign in</html>", False),
        (302, "", False),
    ],
)
def test_only_an_answer_about_a_point_makes_a_dead_letter(webhook, monkeypatch, status, body, is_refused):
    monkeypatch.setenv("INFLUX_TOKEN", "hush-token")
    webhook.answer = lambda request: (
        (status, {}, body) if request.body else (400, {}, "writing requires points")
    )
    login = {"headers": {"Authorization": "Token {secret}"}, "secret_variable": "INFLUX_TOKEN"}
    with Plant() as plant:
        assert plant.reload(to_influx(webhook.url, **login)).warnings == []
        plant.send(b"1")
        plant.wait()
        assert len(plant.errors()) == is_refused
        assert ("1 message waits" in plant.problems()) != is_refused and "hush" not in plant.problems()
    assert {each.headers["Authorization"] for each in webhook.requests} == {"Token hush-token"}


def test_conflict_in_influxdb_3_names_the_setting(webhook):
    reason = "invalid column type for column 'value', expected iox::column_type::field::string"
    body = json.dumps(
        {"error": "partial write of line protocol occurred", "data": [{"error_message": reason}]}
    )
    webhook.answer = lambda request: (400, {}, body) if request.body else (204, {}, "")
    with Plant(to_influx(webhook.url)) as plant:
        plant.send(b"1")
        assert "`types`" in plant.errors()[0]


def test_victoria_metrics_accepts_the_same_forward(tmp_path):
    machines = ["press", 'a "b, c=d', "C:\\dir"]
    with VictoriaMetrics(tmp_path) as victoria, Plant() as plant:
        assert plant.reload(to_influx(victoria.url, measurement="climate", **CLIMATE)).warnings == []
        for machine in machines:
            plant.send(21.5, machine=machine)
        wait_until(lambda: len(victoria.export()) == len(machines), victoria.export, interval=0.2)
        found = {
            each["metric"].pop("machine"): (each["metric"], each["values"]) for each in victoria.export()
        }
    assert found == {
        each: ({"__name__": "climate_celsius", "topic": f"plant/{each}/state"}, [21.5]) for each in machines
    }


def collect_backlog(plant, webhook, machines, count):
    """Leave points of 2 kB waiting for the end of an outage."""
    webhook.answer = lambda request: 503
    for machine in machines:
        plant.send(*[{"v": "x" * 2000}] * count, machine=machine)
    webhook.requests.clear()


def count_lines(webhook):
    return [each.body.count("\n") for each in webhook.requests if each.body]


@pytest.mark.full
@pytest.mark.parametrize(
    ("bytes_per_second", "count", "has_repeats"), [(32_000, 25, False), (10_000, 10, True)]
)
def test_backlog_passes_a_thin_uplink(webhook, bytes_per_second, count, has_repeats):
    uplink = threading.Lock()

    def upload(request):
        with uplink:
            time.sleep(len(request.body) / bytes_per_second)
        return 204, {}, ""

    with Plant(to_influx(webhook.url, **ONE_FIELD, types={"v": "text"}, timeout=6)) as plant:
        collect_backlog(plant, webhook, "abcdefgh", count)
        webhook.answer = upload
        wait_until(lambda: plant.wait() or not plant.problems(), plant.problems)
    assert len({line for each in webhook.requests for line in each.body.splitlines()}) == 8 * count
    assert has_repeats or sum(count_lines(webhook)) == 8 * count


def test_server_that_answers_once_a_second_gets_large_requests_at_once(webhook):
    with Plant(to_influx(webhook.url, **ONE_FIELD, types={"v": "text"})) as plant:
        collect_backlog(plant, webhook, "a", 200)
        webhook.answer = lambda request: time.sleep(bool(request.body)) or (204, {}, "")
        wait_until(lambda: plant.wait() or not plant.problems(), plant.problems)
    assert sum(count_lines(webhook)) == 200 and max(count_lines(webhook)) >= 100

"""Stated and guessed types, time zones, and the columns that a forward adds."""

import asyncio
from datetime import UTC, datetime
from itertools import permutations

import pytest

from broker.forwards.service import ForwardService
from tests.forwards.support import COLUMNS, Plant, forward, with_mariadb

# The source, a payload without the reading, and the form of those with it.
DEVICES = {
    "zigbee2mqtt": ("$.power", b'{"battery":97,"contact":true,"power":null}', b'{"power":%b,"state":"ON"}'),
    "tasmota": ("$.ENERGY.Power", b'{"AM2301":{"Temperature":nan}}', b'{"ENERGY":{"Power":%b}}'),
    "shelly": (
        "$.params['switch:0'].apower",
        b'{"params":{"switch:0":{"output":true}}}',
        b'{"params":{"switch:0":{"apower":%b}}}',
    ),
}


@pytest.mark.parametrize("make", DEVICES)
def test_answers_do_not_depend_on_the_order_of_devices(database, make):
    source, without, form = DEVICES[make]
    with Plant(forward(database.url, columns={"power": source, "raw": "payload"})) as plant:
        for order in permutations([[without], [form % b"95", form % b"1800"], [form % b"230.5"]]):
            for payloads in order:
                plant.send(*payloads)
            assert database.query("SELECT max(power), avg(power), count(*) FROM states") == [(1800, 708.5, 4)]
            rows = database.query("SELECT power FROM states WHERE power IS NOT NULL ORDER BY power")
            assert rows == [(95,), (230.5,), (1800,)] and not plant.problems()
            database.query("DROP TABLE states")


@pytest.mark.parametrize(
    ("values", "stored"),
    [([True, 1, 45.2], ["1", "1", "45.2"]), (["1.10", "1.8.2"], ["1.10", "1.8.2"])],
)
def test_first_value_changes_no_digits(database, values, stored):
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        for value in values:
            plant.send(value)
    assert [
        text for (text,) in database.query("SELECT CAST(celsius AS text) FROM states ORDER BY 1")
    ] == stored


@pytest.mark.parametrize(
    ("first", "then", "intended"),
    [("unavailable", 95, "text"), ("95", "100", "text"), (1, "1.10", "number")],
)
def test_contradiction_is_named_until_a_type_is_stated(database, first, then, intended):
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.send(first)
        plant.send(then)
        plant.wait(3600)
        assert f'celsius = "{intended}"' in plant.problems()
        plant.reload(forward(database.url, columns=COLUMNS, types={"celsius": intended}))
        plant.send(then)
        assert not plant.problems()


@pytest.mark.parametrize("restarts", [False, True])
@with_mariadb
def test_text_after_a_number_is_kept_beside_it(database, restarts):
    values = [1800.5, "unavailable", "95", "unknown"]
    for run in [[each] for each in values] if restarts else [values]:
        with Plant(forward(database.url, columns=COLUMNS)) as plant:
            for value in run:
                plant.send(value)
    assert database.query("SELECT max(celsius), avg(celsius), count(*) FROM states") == [(1800.5, 947.75, 4)]
    rows = database.query("SELECT celsius, celsius_text FROM states")
    assert set(rows) == {(None, "unavailable"), (None, "unknown"), (95, "95"), (1800.5, None)}


@pytest.mark.parametrize(("first", "types"), [("9.5", {}), ("unavailable", {"celsius": "number"})])
def test_quoted_readings_sort_as_numbers(database, first, types):
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.send(first)
        plant.send("100.50")
        plant.reload(forward(database.url, columns=COLUMNS, types=types))
        plant.send("20")
        assert bool(plant.problems()) != bool(types)
    assert database.query("SELECT max(celsius), count(celsius_text) FROM states") == [(100.5, 3)]


def test_quoted_number_in_an_unmarked_column_without_a_type_is_named(sqlite):
    sqlite.query("CREATE TABLE states (machine TEXT, celsius)")
    with Plant(forward(sqlite.url, columns=COLUMNS)) as plant:
        plant.send(1800)
        assert not plant.problems()
        plant.send("95")
        assert "max and ORDER BY can be wrong" in plant.problems()


def test_late_first_value_chooses_the_type(database):
    columns = {name: f"$.{name}" for name in ("n", "word", "at", "first")}
    plugs = forward(database.url, columns=columns, time_zone="Europe/Berlin")
    with Plant(plugs) as plant:
        plant.send({"first": 1})
    if database.is_sqlite:
        assert database.query("SELECT n, word, at FROM states") == [(None, None, None)]
    for number, word in [(95, "ON"), (1800, True), (230, "OFF")]:
        with Plant(plugs) as plant:
            plant.send({"n": number, "word": word, "at": "2030-01-01T13:00:00"})
            assert not plant.problems()
    rows = database.query("SELECT n, word, at FROM states WHERE n > 0 ORDER BY n")
    assert [row[:2] for row in rows] == [(95, "ON"), (230, "OFF"), (1800, "true")]
    assert {datetime.fromisoformat(str(row[2])) for row in rows} == {datetime(2030, 1, 1, 12, tzinfo=UTC)}


def test_advice_repairs_a_text_column(postgresql):
    postgresql.query("CREATE TABLE states (machine text, celsius text)")
    with Plant(forward(postgresql.url, columns=COLUMNS, types={"celsius": "number"})) as plant:
        plant.send(95, 1800)
        postgresql.query(plant.problems().split("`")[-2])
        plant.send(230)
        assert not plant.problems()
    assert postgresql.query("SELECT max(celsius), count(*) FROM states") == [(1800, 3)]


def test_time_without_an_offset_is_a_dead_letter_until_a_zone_is_stated(database):
    plugs = forward(database.url, columns={"at": "$.Time"}, types={"at": "time"})
    with Plant(plugs) as plant:
        plant.send({"Time": "2026-12-29T13:29:57"})
        assert ["time_zone" in each for each in plant.errors()] == [True]
        plant.reload(plugs | {"time_zone": "America/Los_Angeles"})
        asyncio.run(plant.broker.queues.retry_dead_letters(handler="forward.history"))
        plant.send({"Time": "2027-07-01T13:00:00"})
        assert not plant.problems()
    times = [datetime.fromisoformat(str(at)) for (at,) in database.query("SELECT at FROM states ORDER BY at")]
    assert [each.astimezone(UTC).hour for each in times] == [21, 20]


@with_mariadb
def test_booleans_failed_readings_and_constants(database):
    database.query("CREATE TABLE states (flag integer, r real, site text, qos integer, kept integer)")
    columns = {"flag": "$.on", "r": "$.r", "site": "'Berlin'", "qos": "qos", "kept": "retain"}
    with Plant(forward(database.url, columns=columns)) as plant:
        plant.publish("plant/press/state", '{"on": true, "r": nan}', qos=2, retain=True)
        plant.wait_for_handlers()
        assert plant.broker._service(ForwardService).destinations["history"].nulls == 1
    assert database.query("SELECT * FROM states") == [(1, None, "Berlin", 2, 1)]


@pytest.mark.parametrize("is_marked", [True, False])
def test_only_a_marked_table_gets_a_new_column(database, is_marked):
    if not is_marked:  # as version 0.5.0 created it
        database.query(
            "CREATE TABLE states (message_id TEXT NOT NULL, received_at TIMESTAMP, machine TEXT, "
            "celsius NUMERIC, PRIMARY KEY (message_id))"
        )
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.send(1)
        warnings = plant.reload(forward(database.url, columns=COLUMNS | {"h": "$.h"})).warnings
        plant.send({"h": 40})
        assert bool(warnings) != is_marked
        for warning in warnings:
            database.query(warning.split("`")[-2])
        plant.wait()
    assert database.query("SELECT max(celsius), max(h) FROM states") == [(1, 40)]


def test_domain_is_its_base_type_and_keeps_its_default(postgresql):
    postgresql.query(
        "CREATE DOMAIN moment AS timestamptz; CREATE DOMAIN label AS text NOT NULL;"
        "CREATE DOMAIN zone AS text NOT NULL DEFAULT 'b';"
        "CREATE TABLE states (at moment, site label DEFAULT 'a', zone zone)"
    )
    with Plant(
        forward(f"{postgresql.url}?options=-ctimezone%3DEurope/Berlin", columns={"at": "$.at"})
    ) as plant:
        plant.send({"at": "2030-01-02T03:04:05Z"})
    assert postgresql.query("SELECT * FROM states") == [(datetime(2030, 1, 2, 3, 4, 5, tzinfo=UTC), "a", "b")]


@pytest.mark.parametrize("zone", ["Australia/Sydney", "+11:00"])
def test_one_moment_has_one_date(database, zone):
    forms = ["2026-12-31 08:15:00", "2026-12-31T08:15:00+1100", "2026-12-30T21:15Z", 1798665300, "2026-12-31"]
    with Plant(forward(database.url, columns={"d": "$.d"}, types={"d": "date"}, time_zone=zone)) as plant:
        plant.send(*({"d": each} for each in forms))
    assert database.query("SELECT CAST(d AS text) FROM states") == [("2026-12-31",)] * len(forms)

"""Only a stated type changes stored values, and no change holds up the table's other users."""

import asyncio
import sqlite3
from contextlib import closing
from datetime import datetime
from pathlib import Path

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from broker.cli.main import main
from broker.forwards.values import CONVERTERS, Kind
from tests.forwards.support import COLUMNS, Plant, forward
from tests.support.effort import examples
from tests.support.waiting import wait_until

FIELDS = {name: f"$.{name}" for name in ("n", "state", "watts", "late")}
SAMPLES = [None, 0, 21.5, 2**70, True, "", "fault", "007", "9.5", "nan", "\0", "2030-01-01T13:00", [1], {}]
VALUES = st.sampled_from(SAMPLES) | st.floats() | st.text(max_size=3)
BATCHES = st.lists(st.dictionaries(st.sampled_from(["state", "watts"]), VALUES), min_size=1, max_size=3)


def read_types(database):
    if database.is_sqlite:
        return dict(database.query("SELECT name, type FROM pragma_table_info('states')"))
    query = "SELECT column_name, data_type FROM information_schema.columns WHERE table_name = 'states'"
    return dict(database.query(query))


def read_cells(database):
    """Return the type of each column, and the exact value of each cell."""
    types = read_types(database)
    names = ", ".join(f'"{name}"' for name in types)
    rows = database.query(f"SELECT n, {names} FROM states")
    return types | {
        (n, name): repr(value) for n, *row in rows for name, value in zip(types, row, strict=True)
    }


def read_column(database, name):
    return [value for (value,) in database.query(f"SELECT {name} FROM states ORDER BY n")]


def load_table_of_0_6_0(database):
    folder = Path(__file__).with_name("data")
    if database.is_sqlite:
        with closing(sqlite3.connect(database.path)) as connection:
            connection.executescript((folder / "0.6.0-sqlite.sql").read_text())
    else:
        database.query((folder / "0.6.0-postgresql.sql").read_text())


@settings(max_examples=examples(50), suppress_health_check=list(HealthCheck), deadline=None)
@given(
    steps=st.lists(st.tuples(BATCHES, st.booleans()), min_size=2, max_size=5),
    options=st.sampled_from([{}, {"time_zone": "UTC"}, {"types": {"watts": "number"}, "unfit": "null"}]),
)
@example(steps=[([{"state": "fault"}], False), ([{"state": 0, "watts": 1}], True)], options={})
def test_no_message_changes_a_stored_cell_or_a_type(database, steps, options):
    database.query("DROP TABLE IF EXISTS states")
    sent = 0
    before = {}
    with Plant(forward(database.url, columns=FIELDS, **options)) as plant:
        for batch, starts_anew in steps:
            if starts_anew:
                plant.reload(forward(database.url, columns=FIELDS, timeout=31 + sent, **options))
            plant.send(*(each | {"n": n} for n, each in enumerate(batch, sent)))
            sent += len(batch)
            after = read_cells(database)
            assert before.items() <= after.items()
            before = after
        assert len(read_column(database, "n")) + len(plant.errors()) == sent


def test_number_leaves_a_column_of_words_alone(database):
    for n, state in enumerate(["fault", 0, "fault"]):
        with Plant(forward(database.url, columns=FIELDS)) as plant:
            plant.send({"n": n, "state": state})
            assert ("is for text" in plant.problems()) == (state == 0)
    assert read_column(database, "state") == ["fault", "0", "fault"]


def test_split_table_is_filled_until_text_is_stated(database):
    load_table_of_0_6_0(database)
    before = read_cells(database)
    database.query("CREATE INDEX power ON states (watts)")
    with Plant(forward(database.url, columns=FIELDS)) as plant:
        plant.send({"n": 4, "state": "idle", "watts": 5, "late": 1})
        assert before.items() <= read_cells(database).items()
        assert read_column(database, "state_text") == ["fault", "1.10", None, "fault", "idle"]
        types = {"state": "text", "watts": "text", "late": "number"}
        plant.reload(forward(database.url, columns=FIELDS, types=types))
        plant.wait_until(lambda: read_column(database, "state") == ["fault", "1.10", "0", "fault", "idle"])
        plant.send({"n": 5, "watts": "08", "late": 2})
        assert not plant.problems()
    assert read_column(database, "watts") == ["0.30000000000000004", "unavailable", "007", "1800", "5", "08"]
    assert read_column(database, "late")[4:] == [1, 2]
    assert not database.is_sqlite or database.query("PRAGMA integrity_check") == [("ok",)]
    database.query("ALTER TABLE states DROP COLUMN state_text")
    with Plant(forward(database.url, columns=FIELDS, types=types)) as plant:
        plant.send({"n": 6, "state": "idle"})
    assert read_column(database, "state") == ["fault", "1.10", "0", "fault", "idle", None, "idle"]


@pytest.mark.parametrize("name", ["state", "watts"])
def test_split_column_is_named_before_any_message(database, tmp_path, capsys, name):
    load_table_of_0_6_0(database)
    (tmp_path / "broker.toml").write_text(
        f'listen = "tcp://127.0.0.1:0"\n[[forwards]]\nname = "history"\ntopic = "#"\nto = "{database.url}"\n'
        f'table = "states"\ncolumns.{name} = "$.{name}"'
    )
    main(["check", str(tmp_path / "broker.toml")])
    assert f"keeps the text in {name}_text" in "".join(capsys.readouterr())
    with Plant(forward(database.url, columns={name: f"$.{name}"})) as plant:
        plant.wait_until(lambda: f"keeps the text in {name}_text" in plant.problems())


def test_start_converts_and_check_does_not(database, tmp_path, capsys):
    load_table_of_0_6_0(database)
    before = read_cells(database)
    (tmp_path / "broker.toml").write_text(
        f'listen = "tcp://127.0.0.1:0"\n[[forwards]]\nname = "history"\ntopic = "#"\nto = "{database.url}"\n'
        'table = "states"\ncolumns.state = "$.state"\ntypes.state = "text"'
    )
    main(["check", str(tmp_path / "broker.toml")])
    assert "the next start or reload converts it" in "".join(capsys.readouterr())
    assert read_cells(database) == before
    with Plant(forward(database.url, columns=FIELDS, types={"state": "text", "late": "boolean"})) as plant:
        plant.wait_until(lambda: read_column(database, "state").count("fault") == 2)
        plant.send({"n": 4, "late": "on"})
    assert read_column(database, "late")[4] == 1


def test_conversion_to_numbers_can_be_undone(database):
    texts = ["fault", "007", "+2.50", "true", "", "0316E2", "1e+3", None]
    with Plant() as plant:
        for n, stated in enumerate(["text", "number", "text"]):
            plant.reload(forward(database.url, columns=FIELDS, types={"state": stated}))
            plant.send(*({"n": 10 * n + index, "state": each} for index, each in enumerate(texts)))
            expected = texts if stated == "text" else [None, 7, 2.5, 1, None, None, 1000, None]
            assert read_column(database, "state") == expected * (n + 1)


@pytest.mark.parametrize("stated", ["integer", "number"])
def test_hexadecimal_id_is_no_number(database, stated):
    with Plant(forward(database.url, columns=FIELDS, types={"state": stated}, unfit="null")) as plant:
        plant.send({"n": 1, "state": "0316E2"}, {"n": 2, "state": "7"})
    assert read_column(database, "state") == [None, 7]


def test_sqlite_view_outlasts_a_conversion(sqlite):
    load_table_of_0_6_0(sqlite)
    sqlite.query("CREATE VIEW offline AS SELECT n FROM states WHERE watts = 'unavailable'")
    with Plant(forward(sqlite.url, columns=FIELDS, types={"watts": "text"})) as plant:
        plant.send({"n": 4, "watts": "unavailable"})
    assert sqlite.query("SELECT n FROM offline ORDER BY n") == [(1,), (4,)]


def test_failed_sqlite_conversion_changes_nothing(sqlite):
    load_table_of_0_6_0(sqlite)
    sqlite.query("CREATE TRIGGER guard BEFORE UPDATE ON states BEGIN SELECT RAISE(ABORT, 'final'); END")
    before = read_cells(sqlite)
    with Plant(forward(sqlite.url, columns=FIELDS, types={"watts": "text"})) as plant:
        plant.send({"n": 4, "watts": 1})
        assert "final" in plant.problems()
    assert before.items() < read_cells(sqlite).items()


def test_text_never_replaces_other_values(database):
    with Plant(forward(database.url, columns={"v": "$.v", "v_text": "$.note"})) as plant:
        plant.send({"v": "off", "note": "mine"})
        plant.reload(forward(database.url, columns={"v": "$.v"}, types={"v": "number"}))
        plant.send({"v": 1})
        assert "v_text holds other values" in plant.problems()
    assert set(database.query("SELECT v, v_text FROM states")) == {("off", "mine"), ("1", None)}


def test_refused_conversion_writes_nothing_and_waits_for_a_reload(postgresql, monkeypatch):
    monkeypatch.setattr("broker.forwards.table.SHAPE_SECONDS", 0)
    versions = "SELECT pg_relation_filenode('states'), xmin::text, xmax::text, * FROM states"
    stated = forward(postgresql.url, columns=COLUMNS, types={"celsius": "number"})
    with Plant(forward(postgresql.url, columns=COLUMNS)) as plant:
        plant.send("unavailable")
        postgresql.query("CREATE VIEW shown AS SELECT celsius FROM states")
        before = postgresql.query(versions)
        plant.reload(stated)
        plant.expect_problem("used by a view")
        assert postgresql.query(versions) == before
        postgresql.query("DROP VIEW shown")
        plant.wait()
        plant.send(95)
        assert read_types(postgresql)["celsius"] == "text"
        plant.reload(stated)
        plant.wait_until(lambda: not plant.problems())
    assert postgresql.query("SELECT max(celsius), max(celsius_text) FROM states") == [(95, "unavailable")]


@pytest.mark.parametrize(
    ("fields", "types"), [({"watts": "unavailable"}, {}), ({"late": 1}, {}), ({}, {"watts": "text"})]
)
def test_queries_go_on_beside_an_open_reading_transaction(postgresql, fields, types):
    import psycopg

    def change():
        plant.reload(forward(postgresql.url, columns=FIELDS, types=types))
        plant.send({"n": 2} | fields)

    async def query_during_the_change():
        changing = asyncio.create_task(asyncio.to_thread(change))
        while not changing.done():
            postgresql.query("SET lock_timeout = '1s'; SELECT * FROM states")  # raises after a longer wait
            await asyncio.sleep(0.02)
        await changing

    with Plant(forward(postgresql.url, columns=FIELDS)) as plant:
        plant.send({"n": 1, "watts": 1})
        with psycopg.connect(postgresql.url) as reader:
            reader.execute("SELECT * FROM states")
            asyncio.run(query_during_the_change())
            plant.expect_problem("the table states is busy")
        plant.wait()
        assert plant.errors() == []
    assert read_column(postgresql, "n") == [1, 2]
    assert read_types(postgresql)["watts"] == types.get("watts", "numeric")


@pytest.mark.parametrize(
    ("kind", "stored"),
    [
        (Kind.TIME, "2030-01-01 00:00:00.763000+00:00"),
        (Kind.TIME, "2030-01-01 00:00:00+00:00"),
        (Kind.TEXT, "2030-01-01T00:00:00.763+00:00"),
    ],
)
def test_time_of_0_6_0_keeps_its_key_and_sorts_with_later_ones(kind, stored):
    moment = datetime.fromisoformat(stored)
    later = moment.replace(microsecond=moment.microsecond + 1)
    assert CONVERTERS[kind](moment) == stored < CONVERTERS[kind](later)


@pytest.mark.parametrize("earlier", [[7, "E7"], ["E7", 7], [None, 7, "E7"]])
def test_one_query_finds_the_rows_before_and_after_text_is_stated(sqlite, earlier):
    with Plant(forward(sqlite.url, columns=FIELDS)) as plant:
        for state in earlier:
            plant.send({"state": state})
        plant.reload(forward(sqlite.url, columns=FIELDS, types={"state": "text"}))
        plant.send({"state": 7})
        assert not plant.problems()
    assert sqlite.query("SELECT sum(state = 7), sum(state = '7') FROM states") == [(2, 2)]


@pytest.mark.parametrize(("before", "after"), [({}, "text"), ({"state": "text"}, "number")])
def test_conversion_keeps_a_partial_index_whole(sqlite, before, after):
    with Plant(forward(sqlite.url, columns=FIELDS, types=before)) as plant:
        plant.send(*({"n": n, "state": each} for n, each in enumerate([1, 2.5, "off", "007"])))
        sqlite.query("CREATE INDEX by_text ON states (state) WHERE state > '2'")
        sqlite.query("CREATE INDEX by_number ON states (state) WHERE state > 2")
        plant.reload(forward(sqlite.url, columns=FIELDS, types={"state": after}))
        plant.send({"n": 4, "state": 3})
    assert sqlite.query("PRAGMA integrity_check") == [("ok",)]
    expected = ["1", "2.5", "off", "007", "3"] if after == "text" else [1, 2.5, None, 7, 3]
    assert read_column(sqlite, "state") == expected


def test_conversion_keeps_a_row_that_has_only_its_text_column(database):
    with Plant(forward(database.url, columns=FIELDS, types={"state": "text"})) as plant:
        plant.send({"n": 1}, {"n": 2, "state": "5"})
        database.query("ALTER TABLE states ADD COLUMN state_text TEXT")
        database.query("UPDATE states SET state_text = 'fault' WHERE n = 1")
        plant.reload(forward(database.url, columns=FIELDS, types={"state": "number"}))
        plant.send({"n": 3, "state": 6})
    assert read_column(database, "state") == [None, 5, 6]
    assert read_column(database, "state_text") == ["fault", "5", None]


@pytest.mark.parametrize("name", ["state", "State"])
def test_nothing_is_converted_while_two_forwards_disagree(database, name):
    words = forward(database.url, columns={"n": "$.n", name: "$.state"}, types={name: "text"})
    numbers = words | {"name": "meters", "topic": "meters/+", "types": {name: "number"}}
    with Plant(words) as plant:
        plant.send({"n": 1, "state": "idle"}, {"n": 2, "state": 5})
        before = read_cells(database)
        for _ in range(2):
            plant.reload(words, numbers)
            plant.expect_problem("the forward history states another type")
            assert read_cells(database) == before
        plant.reload(numbers)
        plant.wait_until(lambda: read_column(database, f'"{name}"') == [None, 5] and not plant.problems())


def test_new_column_waits_until_autovacuum_would_yield(postgresql):
    """Autovacuum holds this lock, and gives it up once a session has waited for `deadlock_timeout`."""
    import psycopg

    waiting = "SELECT 1 FROM pg_locks WHERE waitstart < now() - current_setting('deadlock_timeout')::interval"
    with Plant(forward(postgresql.url, columns=FIELDS)) as plant:
        plant.send({"n": 1, "watts": 1})
        with psycopg.connect(postgresql.url) as vacuum:
            vacuum.execute("LOCK states IN SHARE UPDATE EXCLUSIVE MODE")
            plant.publish("plant/press/state", '{"n": 2, "watts": "unavailable"}', qos=1)
            wait_until(lambda: postgresql.query(waiting), interval=0.1)
        plant.wait()
    assert read_column(postgresql, "watts_text") == [None, "unavailable"]

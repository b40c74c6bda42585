"""Forwards into SQLite and a real PostgreSQL: new tables, the user's own, bad values and outages."""

import asyncio
import json
import re
import shutil
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import pytest

from broker.errors import QuotaExceeded
from tests.forwards.support import COLUMNS, QUEUE, Plant, SqliteFile, forward, with_mariadb


def temperatures(database):
    return [float(value) for (value,) in database.query("SELECT celsius FROM states ORDER BY celsius")]


def test_default_columns_keep_every_payload(database):
    texts = ["21", "", "'); DROP TABLE states; -- %s :x é", "x" * 2_000_000]
    binaries = [b"\xff\xfe", b"a\0b"]
    with Plant(forward(database.url)) as plant:
        plant.send(*map(str.encode, texts), *binaries, machine="it's")
    rows = database.query("SELECT payload, binary_payload, topic, received_at FROM states")
    assert {row[:2] for row in rows} == {(text, None) for text in texts} | {(None, data) for data in binaries}
    assert {row[2] for row in rows} == {"plant/it's/state"}
    assert abs(datetime.fromisoformat(str(rows[0][3])) - datetime.now(UTC)) < timedelta(hours=1)


def test_new_table_has_types_that_take_later_values(database):
    columns = {name: f"$.{name}" for name in ("number", "flag", "word", "nested", "late")}
    with Plant(forward(database.url, columns=columns, types={"flag": "boolean", "word": "text"})) as plant:
        plant.send({"number": 21, "flag": True, "word": "007", "nested": {"a": [1]}})
        plant.send({"number": 21.5, "flag": "off", "word": 7, "nested": "text", "late": "x"})
        plant.send({"number": 2**62 + 1})
        assert plant.errors() == []
    rows = database.query("SELECT number, flag, word, CAST(nested AS text), late FROM states ORDER BY number")
    assert rows == [
        (21, True, "007", '{"a": [1]}', None),
        (21.5, False, "7", '"text"', "x"),
        (2**62 + 1, None, None, None, None),
    ]


def test_quoted_readings_get_a_column_of_numbers(database):
    with Plant(forward(database.url, columns=COLUMNS, types={"celsius": "number"})) as plant:
        plant.send("99.5", "100.5", "101")
    assert database.query("SELECT min(celsius), max(celsius) FROM states") == [(99.5, 101)]


def test_sources(database):
    columns = {
        "rest": "{rest}",
        "a": "$.list[1].a",
        "odd % :name": "$['x.y']",
        "whole": "$",
        "at": "received_at",
    }
    document = {"list": [0, {"a": 5}], "x.y": "z"}
    with Plant(forward(database.url, topic="plant/{rest:path}", columns=columns)) as plant:
        plant.send(document)
    [(*row, whole)] = database.query('SELECT rest, a, "odd % :name", CAST(whole AS text) FROM states')
    assert row == ["press/state", 5, "z"] and json.loads(whole) == document


BAD_PAYLOADS = {
    b"not JSON": "not JSON",
    b"\xff\0": "not JSON",
    b"": "not JSON",
    b"[" * 100_000: "not JSON",
    b'{"sensor": 5}': "has no $.sensor.temperature",
    b'{"sensor": {"temperature": NaN}}': "a finite number",
    b'{"sensor": {"temperature": -nan}}': "a finite number",
    b'\\"' * 100_000: "not JSON",
    b'{"sensor": {"temperature": 1e999}}': "a finite number",
    b'{"sensor": {"temperature": "warm"}}': "got 'warm'",
    b'{"sensor": {"temperature": "0316E2"}}': "got '0316E2'",
    b'{"sensor": {"temperature": [1]}}': "a list",
    b'{"sensor": {"temperature": 500}}': "refused the row",
    b'{"sensor": {"temperature": null}}': "refused the row",
    b'{"sensor": {"temperature": 1}, "count": 21.5}': "a whole number",
    b'{"sensor": {"temperature": 1}, "count": 99999999999999999999}': "too large|out of range",
    b'{"sensor": {"temperature": 1}, "note": "a\\u0000"}': "must be text",
    b'{"sensor": {"temperature": 1}, "note": "\\ud800"}': "must be text",
}


def test_bad_value_costs_only_its_message(database):
    database.query(
        "CREATE TABLE states (machine text, celsius real NOT NULL CHECK (celsius < 100), n int, note text)"
    )
    with Plant(forward(database.url, columns=COLUMNS | {"n": "$.count", "note": "$.note"})) as plant:
        plant.send(*(each for pair in enumerate(BAD_PAYLOADS) for each in pair))
        plant.use_up_retries(3)
        errors = plant.errors()
    assert temperatures(database) == list(range(len(BAD_PAYLOADS)))
    for error, expected in zip(errors, BAD_PAYLOADS.values(), strict=True):
        assert re.search(expected.replace("$", "[$]"), error)


def test_existing_table_keeps_its_types_and_names(database, caplog):
    number = "integer" if database.is_sqlite else "serial"
    database.query(
        f'CREATE TABLE "Line" (id {number} NOT NULL PRIMARY KEY, "Machine" integer, "order" varchar(9), '
        "seen timestamp, kind text NOT NULL DEFAULT 'plain', message_id integer)"
    )
    columns = {"machine": "{machine}", "order": "$.order", "seen": "$.at"}
    with Plant(forward(database.url, table="line", columns=columns)) as plant:
        plant.send({"order": 12, "at": "2030-01-01T02:00:00+02:00"}, {"at": 1893456000000}, machine="7")
    rows = database.query('SELECT id, "Machine", "order", kind, message_id, seen FROM "Line" ORDER BY id')
    assert [row[:5] for row in rows] == [(1, 7, "12", "plain", None), (2, 7, None, "plain", None)]
    assert {str(row[5])[:19] for row in rows} == {"2030-01-01 00:00:00"}
    assert caplog.text.count("cannot exclude repeats") == caplog.text.count("has no $.order") == 1


@pytest.mark.parametrize(
    ("definition", "problem", "repair"),
    [
        ("machine text", "has no column 'celsius'", "ADD celsius real"),
        ("machine text, celsius real, site text NOT NULL", "needs a value for 'site'", "DROP COLUMN site"),
    ],
)
@with_mariadb
def test_mismatch_is_named_and_loses_nothing(database, definition, problem, repair):
    database.query(f"CREATE TABLE states ({definition})")
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.expect_problem(problem)  # before any message
        plant.send(1, 2)
        plant.expect_problem(problem)
        database.query(f"ALTER TABLE states {repair}")
        plant.wait()
        assert plant.errors() == []
        plant.wait_until(lambda: not plant.problems())
    assert temperatures(database) == [1, 2]


def test_table_that_could_not_be_created_is_named_before_any_message(sqlite):
    with Plant(forward(sqlite.url, columns={"message_id": "$.id"})) as plant:
        plant.expect_problem("needs a key")


@with_mariadb
def test_table_is_dropped_or_altered_while_running(database):
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.send(1)
        database.query("DROP TABLE states")
        plant.send(2)
        assert temperatures(database) == [2]
        database.query("DROP TABLE states")
        database.query("CREATE TABLE states (machine text, celsius text)")
        plant.send("3")
        database.query("DROP TABLE states")
        database.query("CREATE TABLE states (machine text, celsius real, site text NOT NULL)")
        plant.send(4)
        plant.expect_problem("needs a value for 'site'")
        assert plant.errors() == []


@pytest.mark.parametrize(
    ("key", "count"),
    [
        ("CREATE UNIQUE INDEX once ON states (message_id)", 1),
        ("CREATE UNIQUE INDEX once ON states (received_at, message_id)", 1),
        ("CREATE UNIQUE INDEX once ON states (message_id) WHERE celsius > 50", 2),
        (None, 1),
    ],
)
def test_redelivery_is_harmless_with_a_key(database, key, count):
    if key:
        database.query(
            "CREATE TABLE states (message_id text, received_at timestamp, machine text, celsius real)"
        )
        database.query(key)
    history = forward(database.url, columns=COLUMNS)
    with Plant(history) as plant:
        seen = plant.lose_the_first_answer()
        plant.send(21)
        plant.wait()
        assert len(seen) == 2 and plant.errors() == []
    assert temperatures(database) == [21] * count


def test_other_unique_key_makes_a_dead_letter_that_can_be_retried(database):
    database.query("CREATE TABLE states (message_id text UNIQUE, machine text UNIQUE, celsius real)")
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.send(1, 2)
        plant.use_up_retries()
        assert ["unique" in each.lower() for each in plant.errors()] == [True]
        database.query("DELETE FROM states")
        asyncio.run(plant.broker.queues.retry_dead_letters(QUEUE))
        plant.wait_for_handlers()
    assert temperatures(database) == [2]


@with_mariadb
def test_two_forwards_share_a_table(database):
    inside = forward(database.url, name="inside", columns={"celsius": "$.inside"})
    outside = forward(database.url, name="outside", columns={"celsius": "$.outside"})
    with Plant(inside, outside) as plant:
        plant.send({"inside": 21, "outside": 5})
        plant.wait()  # both may have tried to create it
    assert temperatures(database) == [5, 21]


def test_sqlite_file_is_locked_deleted_or_loosely_typed(sqlite):
    sqlite.query("CREATE TABLE states (machine STRING, celsius)")
    with Plant(forward(sqlite.url, columns=COLUMNS, timeout=0.01)) as plant:
        with closing(sqlite3.connect(sqlite.path, 60)) as other:
            other.execute("BEGIN EXCLUSIVE")
            plant.send(1)
            plant.expect_problem("database is locked")
        plant.wait()
        assert sqlite.query("SELECT * FROM states") == [("press", 1)]
        sqlite.path.unlink()
        plant.send(2)
    assert temperatures(sqlite) == [2]


@pytest.mark.parametrize("is_rotated", [False, True], ids=["in place", "rotated meanwhile"])
def test_sqlite_file_that_was_opened_read_only_is_opened_again(sqlite, tmp_path, monkeypatch, is_rotated):
    """SQLite opens a file read-only if its -shm file belongs to another user, which cannot happen to root."""
    with closing(sqlite3.connect(tmp_path / "crashed.db")) as crashed:
        crashed.executescript(
            "PRAGMA journal_mode = WAL; CREATE TABLE states AS SELECT '' machine, 0 celsius"
        )
        for suffix in ("", "-wal"):
            shutil.copy(tmp_path / f"crashed.db{suffix}", f"{sqlite.path}{suffix}")
    connect = sqlite3.connect
    mode = "ro"

    def connect_in_mode(path, *arguments, **options):
        if path == str(sqlite.path):
            return connect(f"file:{path}?mode={mode}", *arguments, uri=True, **options)
        return connect(path, *arguments, **options)

    monkeypatch.setattr(sqlite3, "connect", connect_in_mode)
    with Plant(forward(sqlite.url, columns=COLUMNS)) as plant:
        plant.send(1, 2)
        plant.expect_problem("readonly database")
        mode = "rw"
        if is_rotated:
            archive = sqlite.path.rename(tmp_path / "archive.db")
            sqlite.path.touch()
            plant.wait()
            assert "move the file back" in plant.problems()
            archive.replace(sqlite.path)
        plant.wait()
    assert temperatures(sqlite) == [0, 1, 2]


def test_read_only_forward_lets_the_reader_delete_its_files(sqlite, monkeypatch):
    """The last connection deletes the -wal and -shm files. Another user's would keep the forward out."""
    connect = sqlite3.connect
    shared_memory = Path(f"{sqlite.path}-shm")

    def connect_as_another_user(path, *arguments, **options):
        if path == str(sqlite.path) and shared_memory.exists():
            return connect(f"file:{path}?mode=ro", *arguments, uri=True, **options)
        return connect(path, *arguments, **options)

    with closing(connect(sqlite.path)) as reader:
        reader.executescript("PRAGMA journal_mode = WAL; CREATE TABLE states (machine, celsius)")
        monkeypatch.setattr(sqlite3, "connect", connect_as_another_user)
        with Plant(forward(sqlite.url, columns=COLUMNS)) as plant:
            plant.send(1, 2)
            plant.expect_problem("readonly database")
            reader.close()
            plant.wait()
    monkeypatch.undo()
    assert temperatures(sqlite) == [1, 2]


def test_read_only_file_without_a_log_may_be_replaced(sqlite, tmp_path, monkeypatch):
    connect = sqlite3.connect

    def connect_read_only(path, *arguments, **options):
        if path == str(sqlite.path):
            return connect(f"file:{path}?mode=ro", *arguments, uri=True, **options)
        return connect(path, *arguments, **options)

    sqlite.query("CREATE TABLE states (machine, celsius)")
    shutil.copy(sqlite.path, tmp_path / "new.db")
    monkeypatch.setattr(sqlite3, "connect", connect_read_only)
    with Plant(forward(sqlite.url, columns=COLUMNS)) as plant:
        plant.send(1, 2)
        plant.expect_problem("readonly database")
        (tmp_path / "new.db").replace(sqlite.path)
        monkeypatch.setattr(sqlite3, "connect", connect)
        plant.wait()
    assert temperatures(sqlite) == [1, 2]


def test_full_backlog_refuses_publishers_after_a_warning(tmp_path):
    with Plant(forward(f"sqlite:///{tmp_path}/new/history.db"), queues={"maximum_messages": 10}) as plant:
        plant.send(*range(6))
        plant.wait(6)
        plant.expect_problem("more than half full")
        plant.expect_problem("does not exist")
        with pytest.raises(QuotaExceeded):
            plant.send(*range(5))


@pytest.mark.parametrize("table", ["line", 'Plant 1."My%States"'])
def test_postgresql_names_and_types(postgresql, table):
    name = "line" if table == "line" else '"Plant 1"."My%States"'
    postgresql.query(
        "CREATE SCHEMA IF NOT EXISTS \"Plant 1\"; CREATE TYPE mode AS ENUM ('on', 'off');"
        f"CREATE TABLE {name} (id bigint GENERATED ALWAYS AS IDENTITY, message_id uuid UNIQUE, mode mode,"
        "ip inet, tags text[], code varchar(3), small smallint, day date, raw bytea)"
    )
    good = {"mode": "on", "ip": "127.0.0.1", "tags": ["a"], "code": "abc", "small": 1, "day": "2030-01-31"}
    bad = {"mode": "up", "ip": "x", "tags": 1, "code": "abcd", "small": 70_000, "day": "soon"}
    columns = {each: f"$.{each}" for each in good} | {"raw": "payload"}
    with Plant(forward(postgresql.url, table=table, columns=columns)) as plant:
        plant.send(*(good | {key: value} for key, value in bad.items()), good)
        plant.use_up_retries(len(bad))
        assert len(plant.errors()) == len(bad)
    query = f"SELECT mode::text, host(ip), tags, code, small, day::text, raw FROM {name}"
    assert postgresql.query(query) == [(*good.values(), json.dumps(good).encode())]


def test_postgresql_is_down_then_refuses_the_password_then_the_insert(postgresql, tmp_path, caplog):
    password = "right p@ss/w%rd"
    postgresql.query(
        f"CREATE ROLE writer LOGIN PASSWORD '{password}'; GRANT USAGE ON SCHEMA public TO writer;"
        "CREATE TABLE states (message_id text PRIMARY KEY, machine text, celsius real)"
    )
    secret = tmp_path / "password"
    secret.write_text("wrong-p@ss\n")
    url = postgresql.url.replace("test@", "writer:{secret}@")
    history = forward(url, columns=COLUMNS, secret_file=str(secret))
    postgresql.stop()
    with Plant(history) as plant:
        plant.expect_problem("Connection refused")
        plant.send(1)
        postgresql.start()
        plant.wait()
        plant.expect_problem("password authentication failed")
        problems = plant.problems()
        secret.write_text(password)
        plant.reload(history)
        plant.expect_problem("permission denied")
        postgresql.query("GRANT INSERT, SELECT (message_id) ON states TO writer")
        plant.wait()
        postgresql.stop()
        postgresql.start()
        plant.send(2)
        assert plant.errors() == []
    assert temperatures(postgresql) == [1, 2]
    assert "p@ss" not in caplog.text + problems and "p%40ss" not in caplog.text + problems


def test_expired_messages_are_stored_after_an_outage(sqlite):
    sqlite.query("CREATE TABLE states (machine text)")
    with Plant(forward(sqlite.url, columns={"celsius": "$"})) as plant:
        for payload in ("1", "2"):
            plant.publish("plant/press/state", payload, qos=1, properties={"message_expiry_interval": 2})
        plant.wait_for_handlers()
        plant.wait()
        sqlite.query("ALTER TABLE states ADD celsius real")
        plant.wait()
    assert temperatures(sqlite) == [1, 2]


def test_log_shows_the_types(database, caplog):
    caplog.set_level("INFO")
    with Plant(forward(database.url, columns={"v": "$.v", "n": "$.n"})) as plant:
        plant.send({"v": "unavailable", "n": 1})
    declared = "(any type)" if database.is_sqlite else "TEXT"
    assert f"v {declared}, n NUMERIC" in caplog.text


@pytest.mark.parametrize("timing", ["", "DEFERRABLE INITIALLY DEFERRED"])
def test_broken_foreign_key_makes_a_dead_letter(database, timing):
    database.query("CREATE TABLE allowed (celsius real PRIMARY KEY)")
    database.query("INSERT INTO allowed VALUES (1), (3)")
    database.query(f"CREATE TABLE states (machine text, celsius real REFERENCES allowed {timing})")
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.send(1, 2, 3)
        plant.use_up_retries()
        assert ["foreign key" in each.lower() for each in plant.errors()] == [True]
    assert temperatures(database) == [1, 3]


@pytest.mark.parametrize("column_type", ["date", "timestamp"])
def test_times_are_converted_or_refused(database, column_type):
    database.query(f"CREATE TABLE states (at {column_type})")
    good = ["1969-07-20", "2030-01-31", "20300131", "2030-02-01T01:00+02:00", 1896048000, 1896048000000]
    bad = [20240101120000, "20240101120000", 202401011200, 20240101, 0, -1, "soon", True]
    with Plant(forward(database.url, columns={"at": "$.at"}, time_zone="UTC")) as plant:
        plant.send(*({"at": each} for each in good + bad))
        assert len(plant.errors()) == len(bad)
    stored = [str(value) for (value,) in database.query("SELECT at FROM states ORDER BY at")]
    days = stored if column_type == "date" else [each[:10] for each in stored]
    assert days == ["1969-07-20"] + ["2030-01-31"] * 5


@pytest.mark.parametrize("later", [(), (3,)])
def test_moved_sqlite_file_has_the_rows_so_far(sqlite, tmp_path, caplog, later):
    archive = SqliteFile(tmp_path / "archive.db")
    other = forward(sqlite.url, name="other", table="others")
    with Plant(forward(sqlite.url, columns=COLUMNS), other) as plant:
        plant.send(1, 2)
        sqlite.path.rename(archive.path)
        plant.send(*later)
    assert temperatures(archive) == [1, 2] and archive.query("SELECT count(*) FROM others") == [(2,)]
    if later:
        assert temperatures(sqlite) == [3] and sqlite.query("SELECT count(*) FROM others") == [(1,)]
        assert [each.levelname for each in caplog.records if "been moved" in each.message] == ["WARNING"]


def test_rows_that_a_moved_sqlite_file_left_in_its_log_are_kept(sqlite, tmp_path):
    archive = SqliteFile(tmp_path / "archive.db")
    with closing(sqlite3.connect(tmp_path / "crashed.db")) as crashed:
        crashed.executescript("PRAGMA journal_mode = WAL; CREATE TABLE states AS SELECT 1 AS celsius")
        shutil.copy(tmp_path / "crashed.db", archive.path)
        left_log = shutil.copy(tmp_path / "crashed.db-wal", tmp_path / "history.db-wal")
    with Plant(forward(sqlite.url, columns=COLUMNS)) as plant:
        plant.send(2)
        plant.expect_problem("move the rows to NAME-wal")
        left_log.rename(tmp_path / "archive.db-wal")
        plant.wait()
    assert (temperatures(archive), temperatures(sqlite)) == ([1], [2])
    assert not sqlite.path.stat().st_mode & 0o007


def test_numbers_keep_their_digits_and_an_unused_nan_costs_nothing(database):
    long = "1782900000.123456789"
    columns = {"number": "$.n", "spelled": "$.s", "nested": "$.o"}
    database.query("CREATE TABLE states (number numeric, spelled numeric, nested json)")
    with Plant(forward(database.url, columns=columns)) as plant:
        plant.send(f'{{"n":{long},"s":"{long}","o":{{"a nan":[{long},0.5]}},"t":nan,"u":-inf}}'.encode())
    number = float(long) if database.is_sqlite else Decimal(long)
    rows = database.query("SELECT number, spelled, CAST(nested AS text) FROM states")
    assert rows == [(number, number, f'{{"a nan": [{long}, 0.5]}}')]


def test_postgresql_numeric_without_a_scale_takes_only_whole_numbers(postgresql):
    postgresql.query("CREATE TABLE states (machine text, celsius numeric(30))")
    with Plant(forward(postgresql.url, columns=COLUMNS)) as plant:
        plant.send(0.4, 10**25 + 1, 3.0)
        [error] = plant.errors()
    assert "a whole number" in error
    assert postgresql.query("SELECT celsius FROM states ORDER BY 1") == [(3,), (10**25 + 1,)]


def test_copy_of_an_idle_sqlite_file_is_whole(sqlite, tmp_path):
    copy = SqliteFile(tmp_path / "copy.db")
    with Plant(forward(sqlite.url, columns=COLUMNS)) as plant:
        plant.send(1, 2)
        write_ahead_log = tmp_path / "history.db-wal"
        plant.wait_until(lambda: not (write_ahead_log.exists() and write_ahead_log.stat().st_size))
        shutil.copy(sqlite.path, copy.path)
    assert temperatures(copy) == [1, 2]


@pytest.fixture
def clerk_url(postgresql):
    postgresql.query("DROP ROLE IF EXISTS clerk; CREATE ROLE clerk LOGIN PASSWORD 'pw-of-clerk'")
    return postgresql.url.replace("test@", "clerk:pw-of-clerk@")


def test_postgresql_policy_or_assertion_costs_only_its_message(postgresql, clerk_url, monkeypatch):
    monkeypatch.setattr("broker.forwards.table.REFUSAL_SECONDS", 0)
    postgresql.query(
        "CREATE TABLE states (message_id text UNIQUE, machine text, celsius real);"
        "GRANT USAGE ON SCHEMA public TO clerk; GRANT ALL ON states TO clerk;"
        "ALTER TABLE states ENABLE ROW LEVEL SECURITY;"
        "CREATE POLICY cool ON states USING (true) WITH CHECK (celsius <> 2);"
        "CREATE FUNCTION guard() RETURNS trigger LANGUAGE plpgsql AS "
        "$$BEGIN ASSERT new.celsius <> 3; RETURN new; END$$;"
        "CREATE TRIGGER guard BEFORE INSERT ON states FOR EACH ROW EXECUTE FUNCTION guard()"
    )
    with Plant(forward(clerk_url, columns=COLUMNS)) as plant:
        plant.send(1, 2, 3, 4)
        plant.use_up_retries(2)
        for statement in ("DROP POLICY cool ON states", "REVOKE ALL ON states FROM clerk"):
            plant.wait()
            postgresql.query(statement)
            plant.send(5)
        plant.expect_problem("permission denied")
        assert len(plant.errors()) == 2
    assert temperatures(postgresql) == [1, 4]


def test_postgresql_missing_privileges_are_named_before_any_message(postgresql, clerk_url):
    table = "CREATE TABLE states (id serial, message_id text UNIQUE, machine text, celsius real)"
    steps = {
        "USAGE on a schema": "GRANT USAGE ON SCHEMA public TO clerk",
        "CREATE on the schema public": table,
        "INSERT on the column celsius": "GRANT INSERT ON states TO clerk",
        "needs SELECT on the column message_id": "GRANT SELECT (message_id) ON states TO clerk",
        "needs USAGE on the sequence states_id_seq": "GRANT USAGE ON states_id_seq TO clerk",
    }
    for problem, repair in steps.items():
        with Plant(forward(clerk_url, columns=COLUMNS)) as plant:
            plant.expect_problem(problem)
        postgresql.query(repair)
    with Plant(forward(clerk_url, columns=COLUMNS)) as plant:
        plant.send(1)
    assert temperatures(postgresql) == [1]


def test_user_who_does_not_own_the_table_is_promised_no_column(postgresql, clerk_url):
    with Plant(forward(postgresql.url, columns=COLUMNS)) as plant:
        plant.send(1)
        postgresql.query("GRANT USAGE ON SCHEMA public TO clerk; GRANT ALL ON states TO clerk")
        notes = plant.reload(forward(clerk_url, columns=COLUMNS | {"h": "$.h"})).notes
        assert "will be added" not in str(notes)
        plant.expect_problem("let the table's owner run")
        postgresql.query(plant.problems().split("`")[-2])
        plant.send({"h": 40})
    assert postgresql.query("SELECT max(h) FROM states") == [(40,)]

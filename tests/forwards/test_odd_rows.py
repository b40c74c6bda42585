"""Errors that name no bad value, although one row can be their cause."""

import re
import sqlite3
from contextlib import closing

import pytest

from tests.forwards.support import COLUMNS, HTTP, Plant, catch_up, count_rows, forward
from tests.support.effort import case, quick_first
from tests.support.links import Link
from tests.support.mysql import MYSQL, on_mysql

TABLE = "CREATE TABLE states (machine text, celsius text, derived text)"
TRIGGER = "CREATE TRIGGER derive BEFORE INSERT ON states FOR EACH ROW "
TWICE = "(SELECT 1 UNION SELECT 2 FROM (SELECT 1) AS one WHERE NEW.celsius = 'twice')"
DATE = "str_to_date(NEW.celsius, '%Y-%m-%d')"
GEOMETRY = "st_astext(st_geomfromgeojson(NEW.celsius))"
POINT = '{"type": "Point", "coordinates": [1, 2]}'
OPEN_POLYGON = '{"type": "Polygon", "coordinates": [[[0, 0], [0, 1], [1, 1], [1, 0]]]}'


def add_trigger(database, statement):
    if database.url.startswith("postgresql"):
        database.query(
            "CREATE FUNCTION derive() RETURNS trigger LANGUAGE plpgsql AS "
            f"$$BEGIN {statement}; RETURN NEW; END$$; {TRIGGER} EXECUTE FUNCTION derive()"
        )
    else:
        database.query(f"{TRIGGER} BEGIN {statement}; END")


def add_derivation(database, expression):
    verb = "" if database.url.startswith("postgresql") else "SET"
    add_trigger(database, f"{verb} NEW.derived = {expression}")


def drop_trigger(database):
    database.query("DROP TRIGGER derive" + (" ON states" if database.url.startswith("postgresql") else ""))


def expect_dead_letter(database, good, bad, **settings):
    """The forward has only one topic, so the rows behind the bad one are the only evidence."""
    with Plant(forward(database.url, **settings)) as plant:
        plant.send(good, bad, good, good)
        plant.use_up_retries()
        assert (len(plant.errors()), count_rows(database)) == (1, 3)
        assert "is failing" not in plant.problems()


# ---- the errors that the forward knows


@pytest.mark.parametrize(
    ("database", "bad"),
    [
        ("mariadb", b"offline"),  # 4038
        case("mariadb", b"", quick=False),  # 4037
        case("mariadb", b'{"t": "\n"}', quick=False),  # 4036
        case("mariadb", b"[" * 40 + b"]" * 40, quick=False),  # 4040
        on_mysql(b"offline"),
    ],
    indirect=["database"],
)
def test_payload_that_a_generated_column_cannot_read_is_a_dead_letter(database, bad):
    with Plant(forward(database.url)) as plant:
        plant.send({"t": 1})
    database.query("ALTER TABLE states ADD celsius DOUBLE AS (json_extract(payload, '$.t')) STORED")
    database.query("DELETE FROM states")
    expect_dead_letter(database, {"t": 2}, bad)


@pytest.mark.parametrize(
    ("database", "expression", "good", "bad"),
    [
        case("mariadb", DATE, "2030-01-31", "N/A", quick=False),  # 1411
        on_mysql(DATE, "2030-01-31", "N/A"),
        case("mariadb", TWICE, "once", "twice", quick=False),  # 1242
        on_mysql(TWICE, "once", "twice"),
        ("postgresql", TWICE, "once", "twice"),  # 21000
        case("mariadb", "from_base64(NEW.celsius)", "YQ==", "!!x", quick=False),  # 1958
        case("mariadb", "convert(unhex(NEW.celsius) USING utf8mb4)", "61", "ff", quick=False),  # 1300
        case("mariadb", GEOMETRY, POINT, POINT.replace("[1, 2]", "null"), quick=False),  # 4048
        case("mariadb", GEOMETRY, POINT, OPEN_POLYGON, quick=False),  # 4050
        on_mysql(GEOMETRY, POINT, '{"type": "Point"}'),  # 3070
        on_mysql(GEOMETRY, POINT, POINT.replace("[1, 2]", "null")),  # 3071
        on_mysql(GEOMETRY, POINT, POINT.replace("1, 2", "1")),  # 3072
        on_mysql(GEOMETRY, POINT, POINT.replace("1, 2", "1, 2, 3")),  # 3073
    ],
    indirect=["database"],
)
def test_value_that_a_trigger_cannot_read_is_a_dead_letter(database, expression, good, bad):
    database.query(TABLE)
    add_derivation(database, expression)
    expect_dead_letter(database, good, bad, columns=COLUMNS)


CASE = "CASE NEW.celsius WHEN 'once' THEN {}; END CASE"


@pytest.mark.full
@pytest.mark.parametrize(
    ("database", "statement"),
    [
        *((each, f"SELECT * FROM {TWICE} AS found INTO @number") for each in ("mariadb", "mysql")),  # 1172
        *((each, CASE.format("DO 1")) for each in ("mariadb", "mysql")),  # 1339
        ("postgresql", CASE.format("NULL")),  # 20000
    ],
    indirect=["database"],
)
def test_value_for_which_a_trigger_has_no_single_result_is_a_dead_letter(database, statement):
    database.query(TABLE)
    add_trigger(database, statement)
    expect_dead_letter(database, "once", "twice", columns=COLUMNS)


@pytest.mark.parametrize(
    ("database", "extension", "column", "good", "bad"),
    [
        case("postgresql", "ltree", "ltree", "a.b", "a..b", quick=False),  # 42601
        case("postgis", "postgis", "geometry(Point, 4326)", "POINT(1 2)", "POINT(nil nil)", quick=False),
        case("postgis", "postgis", "geography(Point)", "POINT(1 2)", "offline", quick=False),
        case("postgis", "postgis", "geometry", POINT, POINT.replace("[1, 2]", "null"), quick=False),
    ],
    indirect=["database"],
)
@pytest.mark.filterwarnings("ignore:Did not recognize type")
def test_value_that_an_extension_cannot_read_is_a_dead_letter(database, extension, column, good, bad):
    database.query(f"CREATE EXTENSION {extension}; CREATE TABLE states (machine text, celsius {column})")
    expect_dead_letter(database, good, bad, columns=COLUMNS)


# ---- any other error

UNKNOWN = {
    "sqlite": "SELECT json_extract('{}', NEW.celsius)",  # the value must be a path
    "postgresql": "IF NEW.celsius <> '$' THEN INSERT INTO missing VALUES (1); END IF",
    "mariadb": "SET NEW.derived = json_extract('{}', NEW.celsius)",
    "mysql": "SET NEW.derived = json_extract('{}', NEW.celsius)",
}


@pytest.mark.parametrize("name", quick_first(2, UNKNOWN))
def test_command_in_the_problem_passes_a_row_with_an_unknown_error(request, name, ctl):
    database = request.getfixturevalue(name)
    database.query(TABLE)
    add_trigger(database, UNKNOWN[name])
    with Plant(forward(database.url, columns=COLUMNS), http=HTTP) as plant:
        plant.send("$", "offline", "$", "offline", "$")
        plant.use_up_retries()
        assert count_rows(database) == 1 and not plant.errors()
        for count in range(2, 5):  # another topic does not wait, and does not hide the problem
            plant.send("$", machine="lathe")
            assert count_rows(database) == count
            [command] = re.findall("`pybroker ctl ([^`]* all)`", plant.problems())
        ctl(plant, *command.split())
        plant.wait_for_handlers()
        assert (count_rows(database), len(plant.errors())) == (6, 2)
        assert "is failing" not in plant.problems()

        plant.send("offline")  # the command was only for the messages that were waiting
        plant.use_up_retries()
        assert len(plant.errors()) == 2
        drop_trigger(database)
        ctl(plant, "dead", "history", "--retry", "all")
        catch_up(plant, database, 9)


def test_internal_error_waits_while_another_topic_succeeds(postgresql):
    """An extension also reports in this way that a service which it calls is down."""
    postgresql.query(TABLE)
    add_trigger(postgresql, "IF NEW.machine = 'press' THEN RAISE internal_error; END IF")
    with Plant(forward(postgresql.url, columns=COLUMNS)) as plant:
        for number in range(10):
            plant.send(number, machine="press")
            plant.send(number, machine="lathe")
            plant.wait(30)
        assert not plant.errors()
        assert "--reject all`, unless every message fails" in plant.problems()
        drop_trigger(postgresql)
        catch_up(plant, postgresql, 20)


def test_command_passes_a_row_that_fails_at_the_commit(postgresql, ctl):
    postgresql.query(TABLE)
    add_trigger(postgresql, UNKNOWN["postgresql"])
    drop_trigger(postgresql)
    postgresql.query(
        "CREATE CONSTRAINT TRIGGER derive AFTER INSERT ON states INITIALLY DEFERRED "
        "FOR EACH ROW EXECUTE FUNCTION derive()"
    )
    with Plant(forward(postgresql.url, columns=COLUMNS), http=HTTP) as plant:
        plant.send("offline", "$")
        ctl(plant, "dead", "history", "--reject", "all")
        catch_up(plant, postgresql, 1)
        assert len(plant.errors()) == 1


# ---- errors that are no fault of a row


@pytest.mark.parametrize("machines", quick_first(1, ["a", "abcd"]))
@pytest.mark.parametrize(
    ("database", "statement"),
    [
        ("sqlite", "INSERT INTO missing VALUES (1)"),
        ("postgresql", "EXECUTE 'SELEKT 1'"),  # 42601
        case("postgresql", "RAISE internal_error", quick=False),
        case("postgresql", "INSERT INTO missing VALUES (1)", quick=False),
        case("mariadb", f"SET NEW.derived = {DATE}", quick=False),
        case("mariadb", "INSERT INTO missing VALUES (1)", quick=False),
        on_mysql(f"SET NEW.derived = {DATE}"),
        on_mysql("INSERT INTO missing VALUES (1)"),
    ],
    indirect=["database"],
)
def test_error_that_fails_every_row_waits_and_loses_nothing(database, statement, machines):
    database.query(TABLE)
    add_trigger(database, statement)
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        for machine in machines:
            plant.send("one", "two", machine=machine)
        plant.use_up_retries(2)
        assert not plant.errors() and "is failing" in plant.problems()
        drop_trigger(database)
        catch_up(plant, database, 2 * len(machines))
        assert not plant.errors()


def expect_no_rejection(plant, ctl):
    plant.send("one", "two")
    plant.expect_problem("is failing")
    assert "--reject all" not in plant.problems()
    ctl(plant, "dead", "history", "--reject", "all")
    plant.wait()
    assert not plant.errors()


@pytest.mark.parametrize(
    ("database", "statement"),
    [
        ("postgresql", "PERFORM pg_terminate_backend(pg_backend_pid())"),
        ("postgresql", "PERFORM pg_cancel_backend(pg_backend_pid()), pg_sleep(9)"),
        case("postgresql", "PERFORM pg_sleep(9)", quick=False),
        *(
            case("postgresql", f"RAISE SQLSTATE '{state}'", quick=state == "53100")
            for state in ("25006", "25P04", "40001", "53100", "55P03", "58030")
        ),
        ("mariadb", "KILL connection_id()"),
        case("mariadb", "KILL QUERY connection_id(); DO sleep(9)", quick=False),
        case("mariadb", "DO sleep(3)", quick=False),
        on_mysql("KILL connection_id()"),
        on_mysql("KILL QUERY connection_id(); DO sleep(9)"),
        on_mysql("DO sleep(3)"),
        *(
            case("mariadb", f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {number}", quick=number == 1114)
            for number in (1021, 1114, 1290, 3024, 4031)
        ),
    ],
    indirect=["database"],
)
def test_command_rejects_nothing_while_the_server_cannot_take_rows(database, statement, ctl):
    database.query(TABLE)
    add_trigger(database, statement)
    with Plant(forward(database.url, columns=COLUMNS, timeout=1), http=HTTP) as plant:
        expect_no_rejection(plant, ctl)
        drop_trigger(database)
        catch_up(plant, database, 2)


@pytest.mark.parametrize("database", ["mariadb", MYSQL], indirect=True)
def test_command_rejects_nothing_while_the_server_is_read_only(database, ctl):
    user = "plain@'127.0.0.1'"
    database.query(f"{TABLE}; CREATE USER IF NOT EXISTS {user}; GRANT SELECT, INSERT ON states TO {user}")
    with Plant(forward(database.url.replace("root@", "plain@"), columns=COLUMNS), http=HTTP) as plant:
        database.query("SET GLOBAL read_only = ON")
        try:
            expect_no_rejection(plant, ctl)
        finally:
            database.query("SET GLOBAL read_only = OFF")
        catch_up(plant, database, 2)


@pytest.mark.parametrize("database", ["mariadb"], indirect=True)
def test_command_rejects_nothing_while_innodb_is_read_only(database, ctl):
    database.query(TABLE)
    with Plant(forward(database.url, columns=COLUMNS), http=HTTP) as plant:
        with database.running_with("--innodb-read-only"):
            expect_no_rejection(plant, ctl)
        catch_up(plant, database, 2)


def test_command_rejects_nothing_while_sqlite_is_full(sqlite, ctl, monkeypatch):
    connect = sqlite3.connect

    def limit_size(*arguments, **options):
        connection = connect(*arguments, **options)
        connection.execute("PRAGMA max_page_count = 1")  # which means the present size
        return connection

    sqlite.query(TABLE)
    add_trigger(sqlite, "UPDATE states SET derived = zeroblob(100000)")
    sqlite.query("INSERT INTO states VALUES ('old', '', '')")
    monkeypatch.setattr(sqlite3, "connect", limit_size)
    with Plant(forward(sqlite.url, columns=COLUMNS), http=HTTP) as plant:
        expect_no_rejection(plant, ctl)
        assert "disk is full" in plant.problems()


def test_command_rejects_nothing_while_sqlite_is_locked(sqlite, ctl):
    sqlite.query(TABLE)
    with Plant(forward(sqlite.url, columns=COLUMNS, timeout=0.1), http=HTTP) as plant:
        with closing(sqlite3.connect(sqlite.path)) as writer:
            writer.execute("BEGIN IMMEDIATE")
            expect_no_rejection(plant, ctl)
        catch_up(plant, sqlite, 2)


class Garbling(Link):
    """Turns the statements that contain `word` into a syntax error."""

    word = b""

    def carry(self, data, client, server, is_request):
        if is_request and self.word:
            data = data.replace(self.word, b"(" * len(self.word))
        super().carry(data, client, server, is_request)


@pytest.mark.parametrize(
    ("database", "word"),
    [("postgresql", b"SET LOCAL"), ("postgresql", b"SHOW"), ("mariadb", b"SHOW"), ("mariadb", b"sql_mode")],
    indirect=["database"],
)
def test_command_rejects_nothing_for_the_error_of_another_statement(database, word, ctl):
    database.query(TABLE)
    with Garbling(database.port) as link:
        link.word = word
        url = link.reroute(database.url) + "?sslmode=disable"
        with Plant(forward(url, columns=COLUMNS), http=HTTP) as plant:
            expect_no_rejection(plant, ctl)
            link.word = b""
            catch_up(plant, database, 2)

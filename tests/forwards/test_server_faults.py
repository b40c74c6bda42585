"""The codes of a bad value, which a database can also raise for a good row."""

import os

import pytest

from tests.forwards.support import COLUMNS, Plant, catch_up, count_rows, forward
from tests.support.postgresql import run_postgresql

TABLE = "CREATE TABLE states (machine text, celsius real, {})"
SEQUENCE = "CREATE SEQUENCE numbers START 2147483648"
NEXT = {"postgresql": "nextval('numbers')", "mariadb": "NEXT VALUE FOR numbers"}


def expect_outage(database, repair, machines="a"):
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        for machine in machines:
            plant.send(1, 2, machine=machine)
        plant.use_up_retries(2)
        assert not plant.errors() and "is failing" in plant.problems()
        repair()
        catch_up(plant, database, 2 * len(machines))
        assert not plant.errors()


@pytest.mark.parametrize(
    ("name", "column"),
    [
        ("postgresql", "integer DEFAULT {next}"),  # 22003
        ("postgresql", "smallint DEFAULT {next}"),
        ("postgresql", "varchar(9) DEFAULT {next}"),  # 22001
        ("postgresql", "char(9) DEFAULT {next}"),
        ("postgresql", "text NOT NULL DEFAULT current_setting('app.site', true)"),  # 23502
        ("mariadb", "int DEFAULT {next}"),  # 1264
        ("mariadb", "decimal(9) DEFAULT {next}"),
        ("mariadb", "varchar(9) DEFAULT {next}"),  # 1406
        ("mariadb", "enum('a') DEFAULT (user())"),  # 1265
        ("mariadb", "int DEFAULT (user())"),  # 1366
        ("mariadb", "timestamp DEFAULT (now() + INTERVAL 200 YEAR)"),  # 1292
        ("mariadb", "int NOT NULL DEFAULT (nullif(@site, 0))"),  # 1048
    ],
)
def test_default_that_does_not_fit_is_an_outage(request, name, column):
    database = request.getfixturevalue(name)
    database.query(f"{SEQUENCE}; {TABLE.format('id ' + column.format(next=NEXT[name]))}")
    expect_outage(database, lambda: database.query("ALTER TABLE states DROP id"))


@pytest.mark.parametrize("column", ["int DEFAULT CURRENT_TIMESTAMP", "int NOT NULL DEFAULT (nullif(1, 1))"])
def test_default_that_does_not_fit_is_an_outage_in_sqlite(sqlite, column):
    sqlite.query(TABLE.format(f"made {column}") + " STRICT")
    expect_outage(sqlite, lambda: sqlite.query("ALTER TABLE states DROP made"))


def test_language_of_mariadb_makes_no_difference(mariadb):
    mariadb.query(f"{SEQUENCE}; {TABLE.format('id int DEFAULT NEXT VALUE FOR numbers')}")
    mariadb.query("SET GLOBAL lc_messages = 'es_ES'")
    try:
        expect_outage(mariadb, lambda: mariadb.query("ALTER TABLE states MODIFY id bigint"))
    finally:
        mariadb.query("SET GLOBAL lc_messages = DEFAULT")


LOOK_UP = "(SELECT 1 WHERE NEW.celsius = 20)"
COPY = "CREATE TRIGGER copy AFTER INSERT ON states FOR EACH ROW BEGIN INSERT INTO other VALUES ({}); END"


@pytest.mark.parametrize(
    ("name", "column", "statements"),
    [
        (
            "postgresql",
            "device int NOT NULL DEFAULT 0",
            [
                "CREATE FUNCTION find() RETURNS trigger LANGUAGE plpgsql AS "
                f"$$BEGIN NEW.device = {LOOK_UP}; RETURN NEW; END$$",
                "CREATE TRIGGER find BEFORE INSERT ON states FOR EACH ROW EXECUTE FUNCTION find()",
            ],
        ),
        (
            "postgresql",
            "note varchar(20), short varchar(3) GENERATED ALWAYS AS (celsius::int) STORED",
            [],
        ),
        (
            "mariadb",
            "device int NOT NULL DEFAULT 0",
            [
                "CREATE TRIGGER find BEFORE INSERT ON states FOR EACH ROW "
                "SET NEW.device = IF(NEW.celsius = 20, 1, NULL)"
            ],
        ),
        (
            "mariadb",
            "note text",
            ["CREATE TABLE other (short varchar(3))", COPY.format("concat(NEW.celsius)")],
        ),
        ("sqlite", "note text", ["CREATE TABLE other (device int NOT NULL)", COPY.format(LOOK_UP)]),
    ],
)
def test_row_that_fails_through_another_column_is_a_dead_letter_at_once(request, name, column, statements):
    database = request.getfixturevalue(name)
    for statement in (TABLE.format(column), *statements):
        database.query(statement)
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.send(12345, 20)
        assert (len(plant.errors()), count_rows(database)) == (1, 1)


def test_partition_whose_time_has_passed_is_an_outage(postgresql):
    postgresql.query(
        "CREATE TABLE years (machine text, celsius real, received_at timestamptz) "
        "PARTITION BY RANGE (received_at);"
        "CREATE TABLE states PARTITION OF years FOR VALUES FROM ('2000-01-01') TO ('2001-01-01')"
    )
    expect_outage(postgresql, lambda: postgresql.query("ALTER TABLE years DETACH PARTITION states"))


def test_stop_before_a_wraparound_is_an_outage():
    with run_postgresql() as server:
        server.query(TABLE.format("note text"))
        server.query("ALTER SYSTEM SET autovacuum = off", autocommit=True)
        server.query("ALTER SYSTEM SET wal_level = logical", autocommit=True)
        server.stop()
        server.start()
        # The slot keeps the emergency vacuum from ending the outage. So would a prepared transaction, but the
        # server would then start by writing four bytes for each later transaction ID, 8 GiB in all.
        server.query("SELECT pg_create_logical_replication_slot('forgotten', 'pgoutput')", autocommit=True)
        server.set_next_transaction(2**31 - 2**19)
        with Plant(forward(server.url, columns=COLUMNS)) as plant:
            plant.send(1, 2)
            plant.use_up_retries(2)
            assert not plant.errors()
            assert "is failing" in plant.problems() and "wraparound" in plant.problems()


@pytest.mark.parametrize(
    ("name", "columns", "bad"),
    [
        ("postgresql", "id serial, celsius text UNIQUE", os.urandom(2000).hex()),  # 54000
        ("postgresql", "id serial, celsius text UNIQUE", os.urandom(9000).hex()),
        ("postgresql", "id serial, celsius integer", 2**31),
        ("postgresql", "note varchar(3), celsius varchar(3)", "warm"),
        ("postgresql", "fee numeric(3) DEFAULT 0, celsius numeric(3)", 1000),
        ("postgresql", "celsius bigint, narrow int GENERATED ALWAYS AS (celsius) STORED", 2**31),
        ("postgresql", "celsius bigint CHECK (celsius::int > 0)", 2**31),
        ("mariadb", "id serial, Celsius int", 2**31),
        ("mariadb", "celsius int, narrow tinyint AS (celsius) STORED", 128),
        ("mariadb", "celsius bigint CHECK (celsius * celsius > 0)", 2**62),
        ("mariadb", "id serial, celsius varchar(3) CHARSET ascii", "é for column 'id' at row 1\n"),
        ("sqlite", "celsius int, other int NOT NULL AS (nullif(celsius, 7))", 7),
    ],
    ids=lambda value: str(value)[:40] if len(str(value)) < 99 else "long",
)
def test_bad_value_beside_such_columns_is_a_dead_letter_at_once(request, name, columns, bad):
    database = request.getfixturevalue(name)
    database.query(f"CREATE TABLE states (machine text, {columns})")
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.send(bad, 20)
        assert (len(plant.errors()), count_rows(database)) == (1, 1)

"""Rows that only the database refuses: they hold up no good row, and none is lost."""

import re

import pytest

from broker.cli.main import main
from tests.forwards.support import COLUMNS, HTTP, Plant, catch_up, count_rows, forward, with_mariadb
from tests.support.mysql import MYSQL, on_mysql

DATABASES = ("sqlite", "postgresql", "mariadb")
TABLE = "CREATE TABLE states (machine text, celsius {})"
TRIGGER = "CREATE TRIGGER guard BEFORE INSERT ON states FOR EACH ROW "
# On the servers, these use the code of a data exception.
TRIGGERS = {
    "sqlite": TRIGGER + "WHEN new.celsius < 0 BEGIN SELECT RAISE(ABORT, 'cold'); END",
    "postgresql": "CREATE OR REPLACE FUNCTION guard() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN "
    "IF new.celsius < 0 THEN RAISE data_exception; END IF; RETURN new; END$$;"
    f"{TRIGGER} EXECUTE FUNCTION guard()",
    "mariadb": TRIGGER + "IF new.celsius < 0 THEN SIGNAL SQLSTATE '22000'; END IF",
}
TRIGGERS["mysql"] = TRIGGERS["mariadb"]


@pytest.mark.parametrize(
    ("database", "column", "bad"),
    [
        *((each, "real CHECK (celsius > -50)", -127) for each in DATABASES),
        *((each, "real NOT NULL", None) for each in DATABASES),
        *((each, "smallint", 70_000) for each in DATABASES[1:]),
        ("sqlite", "text CHECK (json(celsius) <> '')", "{"),
        ("mariadb", "enum('20')", "warm"),
        ("mariadb", "real, inverse real AS (1 / celsius) STORED", 0),
        on_mysql("real CHECK (celsius > -50)", -127),
        on_mysql("real NOT NULL", None),
        on_mysql("smallint", 70_000),
        on_mysql("enum('20')", "warm"),
    ],
    indirect=["database"],
)
def test_run_of_bad_rows_holds_up_no_good_row(database, column, bad):
    database.query(TABLE.format(column))
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        for machine in "ab":
            plant.send(*[bad] * 12, machine=machine)
        for machine in "ab":
            plant.send(20, 20, machine=machine)
        assert count_rows(database) == 4
        assert ["refused the row" in each for each in plant.errors()] == [True] * 24


@with_mariadb
@pytest.mark.parametrize(
    "count", [40, pytest.param(20_000, marks=[pytest.mark.full, pytest.mark.timeout(2400)])]
)
def test_mistaken_constraint_loses_nothing(database, count, ctl, tmp_path):
    database.query(TABLE.format("real CHECK (celsius < 0)"))  # it has no key that could hide a repeat
    history = forward(database.url, columns=COLUMNS)
    settings = {"http": HTTP, "store": {"path": str(tmp_path / "store.db")}}
    with Plant(history, **settings) as plant:
        for first in range(20):
            plant.send(*range(first, count, 20), machine=first % 4)
        plant.wait()
        assert "is failing" not in plant.problems()
        plant.expect_problem(f"the forward history has {count} dead letters")
        plant.expect_problem("refused the row")
    database.query("DROP TABLE states")
    database.query(TABLE.format("real"))
    with Plant(history, **settings) as plant:
        assert f"moved {count} dead letters" in ctl(plant, "dead", "history", "--retry", "all")
        plant.wait_for_handlers(within=300)
        catch_up(plant, database, count)
        assert not plant.errors()
    assert database.query("SELECT celsius FROM states ORDER BY 1") == [(each,) for each in range(count)]


@pytest.mark.parametrize("name", [*DATABASES, MYSQL])
@pytest.mark.parametrize("cause", ["foreign key", "unique index", "trigger"])
def test_command_in_the_problem_passes_the_rows_that_block(request, name, cause, ctl):
    database = request.getfixturevalue(name)
    for statement in {
        "foreign key": [
            "CREATE TABLE known (n int PRIMARY KEY)",
            "INSERT INTO known VALUES (0), (1), (2)",
            TABLE.format("int, FOREIGN KEY (celsius) REFERENCES known (n)"),
        ],
        "unique index": [TABLE.format("int UNIQUE"), "INSERT INTO states VALUES ('old', -127)"],
        "trigger": [TABLE.format("int"), TRIGGERS[name]],
    }[cause]:
        database.query(statement)
    before = count_rows(database)
    with Plant(forward(database.url, columns=COLUMNS), http=HTTP) as plant:
        for machine in range(3):
            plant.send(*[-127] * 12, machine=machine)
        plant.use_up_retries()
        assert count_rows(database) == before and not plant.errors()
        [command] = re.findall("`pybroker ctl ([^`]* all)`", plant.problems())
        ctl(plant, *command.split())
        plant.wait_for_handlers()
        for machine in range(3):
            plant.send(machine, machine=machine)
        assert (count_rows(database) - before, len(plant.errors())) == (3, 36)
        assert "--reject" not in plant.problems()

        plant.send(-127)  # a later message gets its retries
        assert len(plant.errors()) == 36


@with_mariadb
def test_run_of_rows_that_a_key_refuses_holds_up_no_good_row(database):
    database.query(TABLE.format("int UNIQUE"))
    database.query("INSERT INTO states VALUES ('old', -127)")
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        for machine in range(3):
            plant.send(*[-127] * 12, machine, machine=machine)
        plant.use_up_retries()
        assert (count_rows(database), len(plant.errors())) == (4, 36)


def test_reject_gives_up_nothing_in_an_outage(sqlite, ctl, capsys):
    sqlite.query("CREATE TABLE states (machine text)")
    with Plant(forward(sqlite.url, columns=COLUMNS), http=HTTP) as plant:
        plant.send(1, 2)
        assert "is failing" in plant.problems() and "--reject all" not in plant.problems()
        ctl(plant, "dead", "history", "--reject", "all")
        plant.wait()
        sqlite.query("ALTER TABLE states ADD celsius real")
        catch_up(plant, sqlite, 2)
        for index, cause in [("all", "nothing waits to be rejected"), ("1", "no running worker holds")]:
            assert main(["ctl", "--url", plant.broker.http_address, "dead", "history", "--reject", index])
            assert cause in capsys.readouterr().err

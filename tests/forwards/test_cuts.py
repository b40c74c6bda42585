"""A link dies at any point of a SQL forward's work, and the server is not told.

Afterwards each row is there once, a fresh message arrives, and another session can lock the table.
"""

import itertools
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

import pytest

from tests.forwards.support import Plant, forward
from tests.support.effort import case
from tests.support.links import SEGMENT_BYTES, DyingLink, Link
from tests.support.mysql import MYSQL
from tests.support.pgbouncer import run_pgbouncer
from tests.support.waiting import wait_until

COLUMNS = {"n": "$.n", "v": "$.v", "late": "$.late"}
CUTS_AT_ONCE = 8
TIMEOUT_SECONDS = 2
CONVERSION_SECONDS = 5  # a conversion that a busy machine delays beyond its timeout is not repeated
USER = "forwarder"  # has no special rights
TABLE_NUMBERS = itertools.count()


class Server(NamedTuple):
    database: object
    scheme: str
    port: int
    name: str

    def url(self, port):
        return f"{self.scheme}://{USER}:tulip@127.0.0.1:{port}/{self.name}?sslmode=disable"

    def query(self, sql):
        """Return None if the table is missing or locked."""
        import psycopg
        import pymysql

        limit = "lock_wait_timeout = 1" if self.scheme == "mysql" else "lock_timeout = 100"
        with suppress(psycopg.Error, pymysql.Error):
            if self.scheme == "mysql":
                return self.database.query(f"SET {limit}; {sql}")
            with psycopg.connect(self.database.url) as connection:
                connection.execute(f"SET {limit}")
                cursor = connection.execute(sql)
                return cursor.fetchall() if cursor.description else []

    def can_lock(self, table):
        return self.query(f"LOCK TABLE {table} {'WRITE' if self.scheme == 'mysql' else ''}") is not None


@pytest.fixture
def server(request, tmp_path):
    if request.param in ("mariadb", "mysql"):
        database = request.getfixturevalue(request.param)
        database.query(f"CREATE USER IF NOT EXISTS {USER} IDENTIFIED BY 'tulip'")
        database.query(f"GRANT INSERT, SELECT, CREATE, ALTER ON test.* TO {USER}")
        yield Server(database, "mysql", database.port, "test")
        return
    database = request.getfixturevalue("postgresql")
    database.query(f"DROP USER IF EXISTS {USER}; CREATE USER {USER} PASSWORD 'tulip'")
    database.query(f"GRANT USAGE, CREATE ON SCHEMA public TO {USER}")
    if request.param == "postgresql":
        yield Server(database, "postgresql", database.port, "postgres")
        return
    with run_pgbouncer(tmp_path, database.port, USER, "tulip") as port:
        yield Server(database, "postgresql", port, "postgres")


def run(server, workload, cut_at=None, **manner):
    """Do the work with one cut, and check the result. Return the number of turns, and the dropped data."""
    table = f"cut_{next(TABLE_NUMBERS)}"
    sent = []

    def send(count=1, **fields):
        numbers = range(len(sent), len(sent) + count)
        sent.extend((number,) for number in numbers)
        plant.send(*({"n": number, **fields} for number in numbers))

    def expect(condition):
        wait_until(
            lambda: condition() or plant.wait(),
            lambda: f"cut at {cut_at}, of {link.dropped!r:.200}: {plant.problems()}",
            interval=0.2,
        )

    def has_all_rows():
        assert not plant.errors(), link.dropped
        return server.query(f"SELECT n FROM {table} ORDER BY n") == sent

    with DyingLink(server.port) as link, Plant() as plant:
        settings = forward(server.url(link.port), table=table, columns=COLUMNS, timeout=TIMEOUT_SECONDS)
        plant.reload(settings)
        if workload != "create":
            send(v=1, late="x" if workload == "batch" else None)
            expect(has_all_rows)
        if workload == "batch":  # a missing database lets the messages collect
            plant.reload(settings | {"to": server._replace(name="missing").url(server.port)})
            send(200, late="x" * 500)
        vars(link).update(turns=0, cut_at=cut_at, **manner)
        if workload == "batch":
            plant.reload(settings)
        elif workload == "convert":
            plant.reload(settings | {"types": {"v": "text"}, "timeout": CONVERSION_SECONDS})
            send(v="off")
        else:
            send(late="x" * 5000)
        expect(has_all_rows)
        turns = link.turns
        send(v=2)
        expect(has_all_rows)
        expect(lambda: server.can_lock(table))
        expect(lambda: not plant.problems())
        return turns, link.dropped


@pytest.mark.parametrize(
    ("server", "workload", "cut_at", "manner"),
    [
        case("postgresql", "create", b"CREATE TABLE\0", {}, quick=False),  # these texts are in the answers
        case("postgresql", "add", b"ALTER TABLE\0", {}, quick=True),
        case("postgresql", "add", b"INSERT 0", {"is_silent": True}, quick=False),
        case("postgresql", "convert", b"TYPE text", {}, quick=True),
        case("pgbouncer", "add", b"INSERT 0", {}, quick=True),
        case("mariadb", "batch", b"Records: ", {}, quick=True),
        case("mariadb", "batch", b"Records: ", {"is_silent": True}, quick=False),
        case("mysql", "batch", b"Records: ", {}, quick=False),
        case("mysql", "batch", b"Records: ", {"is_silent": True}, quick=False),
    ],
    indirect=["server"],
)
def test_cut_before_a_commit(server, workload, cut_at, manner):
    _, dropped = run(server, workload, cut_at, **manner)
    assert dropped


@pytest.mark.skipif(sys.platform != "linux", reason="the proxy would answer keepalives")
@pytest.mark.parametrize(
    ("server", "segments"),
    [
        case(name, segments, quick=(name, segments) == ("postgresql", 1))
        for name in ("postgresql", "pgbouncer", "mariadb", "mysql")
        for segments in (1, 3)
    ],
    indirect=["server"],
)
def test_cut_within_a_statement(server, segments):
    _, dropped = run(server, "add", b"INSERT INTO", passed_bytes=segments * SEGMENT_BYTES)
    assert len(dropped) > segments * SEGMENT_BYTES


@pytest.mark.full
@pytest.mark.parametrize(
    ("server", "workload"),
    [
        *itertools.product(["postgresql"], ["create", "add", "convert", "batch"]),
        *itertools.product(["mariadb", "mysql"], ["create", "add", "batch"]),  # they convert no column
    ],
    indirect=["server"],
)
def test_cut_at_every_turn(server, workload):
    turns, _ = run(server, workload)
    with ThreadPoolExecutor(CUTS_AT_ONCE) as pool:
        results = list(pool.map(lambda turn: run(server, workload, turn), range(1, turns + 1)))
    cuts = sum(bool(dropped) for _, dropped in results)
    print(f"{cuts} cuts in {turns} turns")
    assert cuts > turns / 2  # timers shift the turns, so a run can end before its cut


class Misspelling(Link):
    """Makes a server lack the settings or functions in `names`."""

    names = ()

    def carry(self, data, client, server, is_request):
        for name in self.names if is_request else ():
            data = data.replace(name, name[:-1] + b"_")
        super().carry(data, client, server, is_request)


@pytest.mark.parametrize(
    ("server", "names", "cut_at"),
    [
        case("postgresql", [b"tcp_keepalives", b"transaction_timeout"], b"INSERT 0", quick=False),
        case("postgresql", [b"set_config"], None, quick=True),
        case("mariadb", [b"idle_transaction_timeout"], b"Records: ", quick=False),  # as in MySQL
        case("mariadb", [b"idle_transaction_timeout", b" wait_timeout"], None, quick=True),
    ],
    indirect=["server"],
)
def test_server_gets_only_the_limits_that_it_has(server, names, cut_at):
    with Misspelling(server.port) as link:
        link.names = names
        _, dropped = run(server._replace(port=link.port), "batch" if cut_at else "create", cut_at)
    assert bool(dropped) == bool(cut_at)


@pytest.mark.parametrize("server", ["pgbouncer"], indirect=True)
def test_limits_do_not_reach_the_other_clients_of_a_pooler(server):
    import psycopg

    def read_settings():
        with psycopg.connect(server.url(server.port)) as connection:
            return connection.execute("SELECT name, setting FROM pg_settings").fetchall()

    before = read_settings()
    run(server, "create")
    assert {name for name, _ in set(read_settings()) - set(before)} <= {"application_name"}


@pytest.mark.parametrize("server", ["postgresql", "mariadb", MYSQL], indirect=True)
def test_longest_timeout_fits_every_limit(server):
    with Plant() as plant:
        plant.reload(forward(server.url(server.port), table="patient", columns=COLUMNS, timeout=86400))
        plant.send({"n": 1})
        wait_until(lambda: server.query("SELECT n FROM patient") == [(1,)] or plant.wait(), plant.problems)

"""The ways in which MariaDB and MySQL would change, drop or double a value."""

import re
from contextlib import closing
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import pytest

from broker.cli.main import main
from tests.forwards.support import COLUMNS, Plant, catch_up, forward
from tests.support.mariadb import run_mariadb
from tests.support.mysql import MYSQL


def read(database, columns="celsius", order="1"):
    rows = database.query(f"SELECT {columns} FROM states ORDER BY {order}")
    return rows if "," in columns else [value for (value,) in rows]


@pytest.fixture(params=["mariadb", MYSQL])
def database(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def set_global(database):
    names = []

    def change(name, value):
        names.append(name)
        database.query(f"SET GLOBAL {name} = {value}")

    yield change
    for name in names:
        database.query(f"SET GLOBAL {name} = DEFAULT")


@pytest.mark.parametrize("scheme", ["mysql", "mariadb"])
def test_text_keeps_its_case_spaces_and_emoji(database, set_global, scheme):
    database.query("ALTER DATABASE test CHARSET latin1")
    set_global("sql_mode", "'NO_BACKSLASH_ESCAPES,ANSI_QUOTES'")
    texts = ["on", "ON", "on ", "", "🌡", "🔥", "\\'); -- %s :x é", "x" * 70_000]
    binaries = [b"\xff\xfe", b"a\0b" * 30_000]
    with Plant(forward(database.url.replace("mysql", scheme))) as plant:
        plant.send(*map(str.encode, texts), *binaries)
    rows = read(database, "payload, binary_payload", order="received_at")
    assert rows == [(text, None) for text in texts] + [(None, data) for data in binaries]
    assert read(database, "count(DISTINCT payload)") == [len(texts)]
    assert abs(read(database, "received_at")[0].replace(tzinfo=UTC) - datetime.now(UTC)) < timedelta(hours=1)


def test_stated_types_and_odd_names(database):
    values = {
        "number": (21.5, 21.5),
        "integer": (2**53 + 1, 2**53 + 1),
        "text": ("007", "007"),
        "boolean": ("off", 0),
        "time": ("2040-01-01T02:00:00.000123+02:00", datetime(2040, 1, 1, 0, 0, 0, 123)),
        "date": ("2040-01-31", date(2040, 1, 31)),
        "json": ("x", '"x"'),
        "bytes": ("é", "é".encode()),
    }
    columns = {f"`{kind}` %s :x": f"$.{kind}" for kind in values}
    types = dict(zip(columns, values, strict=True)) | {"at": "text"}
    history = forward(database.url, table="test.My`%States", columns=columns | {"at": "received_at"})
    with Plant(history | {"types": types}) as plant:
        plant.send({kind: sent for kind, (sent, _) in values.items()})
        assert not plant.problems()
    [row] = database.query("SELECT * FROM `My``%States`")
    assert row[1:-1] == tuple(stored for _, stored in values.values())


@pytest.mark.parametrize("unfit", ["dead_letter", "null"])
def test_number_is_never_rounded_in_the_forwards_own_table(database, unfit):
    kept = ["21", "21.5", "12.34", "1e-300", "21.100000000000001", str(2**62), str(10**80)]
    refused = ["9007199254740993", "1782900000.123456789", '"1e-999999999"', "9" * 400]
    with Plant(
        forward(database.url, columns={"celsius": "$"}, types={"celsius": "number"}, unfit=unfit)
    ) as plant:
        plant.send(*map(str.encode, kept + refused))
        errors = plant.errors()
    nulls = [None] * len(refused) if unfit == "null" else []
    assert read(database, order="received_at") == [*map(float, kept), *nulls]
    assert len(errors) + len(nulls) == len(refused) and all("would round" in each for each in errors)


def test_added_json_column_keeps_digits_and_takes_a_string(database):
    documents = ['{"a": [1782900000.123456789, "🌡"]}', '"x"']
    with Plant(forward(database.url, columns={"n": "$.n", "nested": "$.o"})) as plant:
        plant.send({"n": 1})
        for each in documents:
            plant.send(f'{{"o": {each}}}'.encode())
    assert read(database, "nested", order="received_at") == [None, *documents]


@pytest.mark.parametrize("database", [MYSQL], indirect=True)
def test_added_json_column_does_not_copy_the_table(database):
    query = "SELECT table_id FROM information_schema.innodb_tables WHERE name = 'test/states'"
    with Plant(forward(database.url, columns={"n": "$.n", "nested": "$.o"})) as plant:
        plant.send({"n": 1})
        [before] = database.query(query)
        plant.send({"o": {"a": 1}})
    assert database.query(query) == [before]
    assert read(database, "nested") == [None, '{"a": 1}']


def test_no_column_is_converted_or_promised_a_conversion(database):
    columns = {"a": "$.a", "b": "$.b"}
    with Plant(forward(database.url, columns=columns)) as plant:
        plant.send({"a": "unavailable", "b": 1})
        plant.send({"a": 95, "b": "unavailable"})
        problems = plant.problems()
        plant.reload(forward(database.url, columns=columns, types={"a": "number", "b": "text"}))
        plant.send({"a": 96, "b": 2})
        problems += plant.problems()
    assert "replace it with a DOUBLE column" in problems
    assert "convert" not in problems and "joins" not in problems
    assert read(database, "a, b", order="received_at") == [("unavailable", 1), ("95", None), ("96", 2)]


def test_bad_value_costs_only_its_message_on_a_lax_server(database, set_global):
    set_global("sql_mode", "''")
    set_global("time_zone", "'+05:00'")
    database.query(
        "CREATE TABLE States (id serial, message_id char(32) UNIQUE, Mode enum('on', 'off'), code varchar(3),"
        "small tinyint unsigned, fixed decimal(4, 1) CHECK (fixed > 0), whole numeric, at timestamp NULL,"
        "doc json, site varchar(9) NOT NULL DEFAULT 'a', twice int AS (2 * small)) CHARSET latin1;"
        "CREATE TRIGGER guard BEFORE INSERT ON States FOR EACH ROW "
        "IF new.small = 7 THEN SIGNAL SQLSTATE '45000'; END IF"
    )
    good = {"mode": "on", "code": "é", "small": 200, "fixed": 12.34, "whole": 3, "at": 1893456000, "doc": "x"}
    bad = [
        *({"mode": "up"}, {"code": "abcd"}, {"code": "🌡"}, {"small": -1}, {"small": "unavailable"}),
        *({"small": 7}, {"fixed": -1}, {"whole": 21.5}, {"at": "2200-01-01T00:00Z"}),
    ]
    with Plant(forward(database.url, columns={name: f"$.{name}" for name in good})) as plant:
        plant.send(good, *(each for change in bad for each in (good | change, good)))
        plant.use_up_retries(len(bad))
        assert len(plant.errors()) == len(bad)
    rows = database.query("SELECT mode, code, small, fixed, whole, unix_timestamp(at), doc, site FROM States")
    assert rows == [("on", "é", 200, Decimal("12.3"), 3, 1893456000, '"x"', "a")] * (len(bad) + 1)


def test_view_takes_rows(database):
    database.query("CREATE TABLE base (machine text, celsius real); CREATE VIEW states AS SELECT * FROM base")
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.send(21.5)
    assert read(database) == [21.5]


def test_unfit_null_knows_the_sizes(database):
    database.query("CREATE TABLE states (a tinyint, b int unsigned, c decimal(4, 1), d varchar(2))")
    with Plant(forward(database.url, columns={name: f"$.{name}" for name in "abcd"}, unfit="null")) as plant:
        plant.send({"a": -128, "b": 2**32 - 1, "c": 999.9, "d": "ab"})
        plant.send({"a": 128, "b": -1, "c": 999.95, "d": "abc"})
    assert read(database, "a, b, c, d") == [(None,) * 4, (-128, 2**32 - 1, Decimal("999.9"), "ab")]


def test_repeat_is_left_out_but_another_conflict_is_a_dead_letter(database):
    database.query(
        "CREATE TABLE states (message_id binary(32), received_at datetime, machine text, celsius real UNIQUE,"
        "UNIQUE (received_at, message_id))"
    )
    with Plant(forward(database.url, columns=COLUMNS | {"message_id": "message_id"})) as plant:
        plant.lose_the_first_answer()
        plant.send(1, 2, 2, 3)
        plant.use_up_retries(2)
        [error] = plant.errors()
    assert "Duplicate entry '2'" in error and read(database) == [1, 2, 3]


@pytest.mark.parametrize(
    ("definition", "problem", "repair"),
    [
        (") ENGINE MyISAM", "ENGINE = InnoDB", "ENGINE = InnoDB"),
        (
            ", n int DEFAULT 5) PARTITION BY LIST (n) (PARTITION a VALUES IN (1))",
            "no partition",
            "REMOVE PARTITIONING",
        ),
        (", id tinyint AUTO_INCREMENT KEY) AUTO_INCREMENT 200", "is failing", "MODIFY id int AUTO_INCREMENT"),
    ],
    ids=["MyISAM", "partition", "AUTO_INCREMENT"],
)
def test_fault_of_the_table_is_an_outage(database, definition, problem, repair):
    database.query(f"CREATE TABLE states (machine text, celsius real {definition}")
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.send(1, 2)
        plant.use_up_retries()
        plant.expect_problem(problem)
        database.query(f"ALTER TABLE states {repair}")
        catch_up(plant, database, 2)


def test_uuid_type_of_mariadb_is_an_outage(mariadb):
    repair = "DROP message_id, ADD message_id char(32) UNIQUE"
    test_fault_of_the_table_is_an_outage(mariadb, ", message_id uuid UNIQUE)", "CHAR(32)", repair)


def test_batch_is_split_into_packets_and_a_larger_row_is_a_dead_letter(database, set_global):
    set_global("max_allowed_packet", 65536)
    with Plant(forward(database.url)) as plant:
        plant.lose_the_first_answer()
        plant.send(*[b"x" * 30_000] * 5, b"'" * 40_000, b"last")
        plant.wait()
        [error] = plant.errors()
    assert "max_allowed_packet" in error and read(database, "length(payload)") == [4] + [30_000] * 5


def test_open_reader_makes_a_new_column_wait(database):
    with Plant(forward(database.url, columns={"a": "$.a", "b": "$.b"}, timeout=600)) as plant:
        plant.send({"a": 1})
        with closing(database.connect()) as reader:
            reader.cursor().execute("SELECT * FROM states")
            plant.send({"b": 2})
            plant.expect_problem("busy until another transaction ends")
        catch_up(plant, database, 2)


def test_idle_connection_is_replaced_without_a_failure(database, caplog):
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.send(1)
        query = "SELECT id FROM information_schema.processlist WHERE db = 'test' AND id <> connection_id()"
        database.query(f"KILL {min(database.query(query))[0]}")
        plant.send(2)
        assert read(database) == [1, 2] and not plant.problems()


def test_timeout_ends_the_wait_for_a_frozen_server(database):
    with Plant(forward(database.url, columns=COLUMNS, timeout=0.5)) as plant:
        plant.send(1)
        catch_up(plant, database, 1)
        with database.frozen():
            plant.send(2)
            plant.expect_problem("within the timeout of 0.5 s")
        catch_up(plant, database, 2)


def test_wrong_password_and_missing_privilege_are_outages(database, tmp_path, caplog):
    password = "right p@ss/w%rdé"
    user = "writer@'127.0.0.1'"
    database.query(
        "CREATE TABLE states (message_id char(32) PRIMARY KEY, machine text, celsius real);"
        f"DROP USER IF EXISTS {user}; CREATE USER {user} IDENTIFIED BY '{password}';"
        f"GRANT SELECT ON states TO {user}"
    )
    secret = tmp_path / "password"
    secret.write_text("wrong-p@ss\n")
    url = database.url.replace("root@", "writer:{secret}@")
    history = forward(url, columns=COLUMNS, secret_file=str(secret))
    with Plant(history) as plant:
        plant.send(1)
        plant.expect_problem("Access denied")
        problems = plant.problems()
        secret.write_text(password)
        plant.reload(history)
        plant.use_up_retries()
        plant.expect_problem("INSERT command denied")
        database.query(f"GRANT INSERT ON states TO {user}")
        catch_up(plant, database, 1)
    assert "p@ss" not in caplog.text + problems and "p%40ss" not in caplog.text + problems


@pytest.mark.parametrize("database", [MYSQL], indirect=True)
def test_default_login_without_tls_needs_the_extra_auth(database, monkeypatch):
    user = "uncached@'127.0.0.1'"
    database.query(f"CREATE USER {user} IDENTIFIED BY 'tulip'; GRANT ALL ON test.* TO {user}")
    monkeypatch.setattr("pymysql._auth._have_cryptography", False)
    with Plant(forward(database.url.replace("root@", "uncached:tulip@") + "?sslmode=disable")) as plant:
        plant.send(1)
        plant.expect_problem("'cryptography' package is required")
        monkeypatch.undo()
        plant.wait()
        catch_up(plant, database, 1)


def test_tls_needs_the_right_authority(database, tmp_path):
    import trustme

    authorities = {name: trustme.CA() for name in ("right", "wrong")}
    for name, authority in authorities.items():
        authority.cert_pem.write_to_path(tmp_path / name)
    certificate = tmp_path / "server.pem"
    authorities["right"].issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate)
    with run_mariadb(type(database)) as server:
        server.use_tls(certificate, certificate)
        server.query("CREATE USER w@'127.0.0.1' REQUIRE SSL; GRANT ALL ON test.* TO w@'127.0.0.1'")
        url = f"{server.url.replace('root@', 'w@')}?sslrootcert={tmp_path}"
        with Plant(forward(f"{url}/wrong", columns=COLUMNS)) as plant:
            plant.send(1)
            plant.expect_problem("certificate verify failed")
            assert server.query("SHOW TABLES") == []
            plant.reload(forward(f"{url}/right", columns=COLUMNS))
            catch_up(plant, server, 1)


@pytest.mark.parametrize("zone", ["SYSTEM", "-03:30"])
@pytest.mark.parametrize("kind", ["datetime", "timestamp"])
def test_default_time_is_local_and_a_filled_time_is_exact(database, set_global, zone, kind):
    set_global("time_zone", f"'{zone}'")
    database.query(
        f"CREATE TABLE states (message_id char(32), at {kind} NULL, made datetime DEFAULT CURRENT_TIMESTAMP,"
        "UNIQUE (at, message_id))"
    )
    # The server's clock shows 02:30 at both times in October.
    times = [datetime(2030, month, 27, hour, 30) for month in (1, 7, 10) for hour in (0, 1)]
    with Plant(forward(database.url, columns={"at": "$.at"})) as plant:
        plant.lose_the_first_answer()
        plant.send(*({"at": f"{each.isoformat()}Z"} for each in times))
        plant.use_up_retries()
        assert not plant.problems()
    assert max(read(database, "abs(unix_timestamp(made) - unix_timestamp())")) < 1800
    stored = database.query("SET time_zone = '+00:00'; SELECT at FROM states ORDER BY at")
    assert stored == [(each,) for each in times]


@pytest.mark.parametrize(("kind", "default"), [("timestamp", "0000-00-00 00:00:00"), ("date", "2020-00-00")])
def test_default_may_be_a_zero_date(database, kind, default):
    database.query(
        "SET sql_mode = '';"
        f"CREATE TABLE states (machine text, celsius real, old {kind} NOT NULL DEFAULT '{default}')"
    )
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.send(1)
    assert read(database, "old") == [default]


@pytest.mark.parametrize("kind", ["enum", "set"])
def test_number_is_never_the_position_of_a_member(database, kind):
    database.query(
        f"CREATE TABLE states (id serial, machine text, celsius {kind}('off', 'on', '2', 'a''1''b'))"
    )
    bad = [1, "1", " 1", "1 ", "+1", "02", " 2", 0, "-0", 1.5, True]
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.send("ON", 2, "2", None, *bad)
        assert read(database, order="id") == ["on", "2", "2", None]
        assert len(plant.errors()) == len(bad)


@pytest.mark.parametrize("types", [{}, {"mode": "bytes"}])
def test_binary_payload_for_a_set_is_a_dead_letter_at_once(database, types):
    database.query("CREATE TABLE states (id serial, mode set('x', 'y'))")
    with Plant(forward(database.url, columns={"mode": "payload"}, types=types)) as plant:
        plant.send(b"x", b"\xff\xfe", b"x\0", b"y")
        assert read(database, "mode", order="id") == ["x", "y"]
        assert ["needs text" in each for each in plant.errors()] == [True, True]


EPOCH = "ALTER TABLE states MODIFY epoch bigint DEFAULT (unix_timestamp({}))"
EPOCH_TRIGGER = "CREATE TRIGGER stamp BEFORE INSERT ON states FOR EACH ROW SET NEW.epoch = unix_timestamp({})"


@pytest.mark.parametrize(
    ("zone", "statement", "time", "is_noted"),
    [
        ("SYSTEM", EPOCH, "received_at", True),
        ("SYSTEM", EPOCH_TRIGGER, "new.Received_At", True),
        ("+00:00", EPOCH_TRIGGER, "NEW.received_at", False),
        ("SYSTEM", EPOCH, "now()", False),
        ("SYSTEM", EPOCH_TRIGGER, "now()", False),
        ("SYSTEM", EPOCH, "CONVERT_TZ(received_at, '+00:00', 'SYSTEM')", False),
        ("SYSTEM", EPOCH_TRIGGER, "CONVERT_TZ(NEW.received_at, '+00:00', @@time_zone)", False),
    ],
)
def test_time_that_the_server_misreads_is_noted(
    database, set_global, caplog, capsys, zone, statement, time, is_noted
):
    set_global("time_zone", f"'{zone}'")
    database.query("CREATE TABLE states (machine text, celsius real, received_at datetime(6), epoch bigint)")
    database.query(statement.format(time))
    advice = "CONVERT_TZ(NEW.received_at, '+00:00', @@time_zone)"
    with Plant(forward(database.url, columns=COLUMNS)) as plant:
        plant.send(1)
        if is_noted:
            plant.wait_until(lambda: advice in caplog.text)
        assert (advice in str(plant.reload(forward(database.url, columns=COLUMNS)).notes)) == is_noted
    assert caplog.text.count(advice) == is_noted
    assert (read(database, "abs(epoch - unix_timestamp())")[0] > 1800) == is_noted
    setting = (
        f'forwards=[{{name="a", topic="a", to="{database.url}", table="states", columns={{celsius="$"}}}}]'
    )
    assert main(["check", "--set", setting]) == 0
    assert (advice in capsys.readouterr().out) == is_noted


def test_advice_for_a_default_works(database):
    database.query("CREATE TABLE states (machine text, celsius real, received_at datetime(6), epoch bigint)")
    database.query(EPOCH.format("received_at"))
    history = forward(database.url, columns=COLUMNS)
    with Plant(history) as plant:
        [note] = [each for each in plant.reload(history).notes if "CONVERT_TZ" in each]
        database.query(EPOCH.format(re.findall(r"CONVERT_TZ\(.*?\)", note)[-1].replace("NEW.", "")))
        plant.send(1)
    assert read(database, "abs(epoch - unix_timestamp())")[0] < 1800


@pytest.mark.parametrize("database", ["mariadb"], indirect=True)  # MySQL hides the whole trigger
def test_trigger_is_noted_for_a_user_who_cannot_read_it(database):
    user = "plain@'127.0.0.1'"
    database.query(
        "CREATE TABLE states (machine text, celsius real, received_at datetime(6), epoch bigint);"
        f"DROP USER IF EXISTS {user}; CREATE USER {user}; GRANT SELECT, INSERT ON states TO {user};"
        + EPOCH_TRIGGER.format("NEW.received_at")
    )
    history = forward(database.url.replace("root@", "plain@"), columns=COLUMNS)
    with Plant(history) as plant:
        assert "CONVERT_TZ" in str(plant.reload(history).notes)

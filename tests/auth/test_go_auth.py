"""A mosquitto.conf that loads mosquitto-go-auth."""

import tomllib
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from broker import Broker
from broker.config import Config, from_table
from broker.operations.mosquitto.translate import translate_file, translate_for_serving
from tests.auth.support import REFUSED, login
from tests.auth.test_sql import VECTORS, everywhere, insert, rights
from tests.auth.test_sql import database as database
from tests.support.mariadb import mariadb as mariadb
from tests.support.mariadb import mariadb_server as mariadb_server
from tests.support.mysql import mysql as mysql
from tests.support.mysql import mysql_server as mysql_server
from tests.support.peer import run_async
from tests.support.ports import free_port
from tests.support.postgresql import postgresql as postgresql
from tests.support.postgresql import postgresql_server as postgresql_server

POSTGRES = {
    "backends": "postgres",
    "pg_dbname": "app",
    "pg_user": "mqtt",
    "pg_password": "p@ss",
    "pg_userquery": "SELECT hash FROM people WHERE name = $1",
    "pg_aclquery": "SELECT topic FROM grants WHERE name = $1 AND rw >= $2",
}
MYSQL = {name.replace("pg_", "mysql_"): value for name, value in POSTGRES.items()} | {"backends": "mysql"}
FILES = {"backends": "files, postgres", "files_password_path": "passwords", "files_acl_path": "rules"}


def write_conf(options, *lines):
    lines = [f"listener {free_port()} 127.0.0.1", *lines, "auth_plugin /mosquitto/go-auth.so"]
    lines += (f"auth_opt_{name} {value}" for name, value in options.items() if value)
    Path("mosquitto.conf").write_text("\n".join(lines))


def translate(options, *lines):
    write_conf(options, *lines)
    text, report = translate_file("mosquitto.conf", "")
    return tomllib.loads(text), report


@everywhere
@run_async
async def test_served_file_asks_the_database(database):
    url = urlsplit(database.url)
    backend, prefix = {"postgresql": ("postgres", "pg")}.get(url.scheme, (url.scheme, url.scheme))
    if backend == "mysql":
        database.query("CREATE USER go IDENTIFIED BY 'p@ss'; GRANT SELECT ON test.* TO go")
    server = {"host": url.hostname, "port": url.port, "dbname": url.path[1:], "password": "p@ss"}
    options = {
        "sqlite": {"source": "users.db"},
        "mysql": server | {"user": "go"},
        "postgres": server | {"user": "test", "sslmode": "disable"},
    }[backend]
    name, access = ("$1", "$2") if backend == "postgres" else "??"
    options["userquery"] = f"SELECT hash FROM people WHERE name = {name} LIMIT 1"
    options["aclquery"] = f"SELECT topic FROM grants WHERE (name = {name}) AND rw >= {access}"
    write_conf({"backends": backend, "cache": "true"} | {f"{prefix}_{x}": y for x, y in options.items()})
    database.query(f"UPDATE people SET hash = '{VECTORS[0]}'")
    insert(database, "grants", ("ann", "out", 2))
    async with Broker(from_table(Config, translate_for_serving("mosquitto.conf", None), "test")) as broker:
        assert await login(broker, "ann", "wrong") == REFUSED
        assert await rights(broker, ["own/a", "out", "other"]) == (["own/a", "out"], ["own/a"])


@pytest.mark.parametrize(
    ("options", "end"),
    [
        (POSTGRES, "localhost/app?sslmode=verify-full&sslrootcert=system"),
        (POSTGRES | {"pg_host": "::1", "pg_port": 5, "pg_sslmode": "require"}, "[::1]:5/app?sslmode=require"),
        (POSTGRES | {"pg_host": "/run/pg", "pg_sslmode": "disable"}, "/app?sslmode=disable&host=/run/pg"),
        (POSTGRES | {"pg_sslrootcert": "/a b"}, "localhost/app?sslmode=verify-full&sslrootcert=/a%20b"),
        (MYSQL | {"mysql_sslmode": "skip-verify"}, "localhost/app?sslmode=require"),
        (
            MYSQL | {"mysql_sslmode": "custom", "mysql_sslrootcert": "/ca"},
            "localhost/app?sslmode=verify-full&sslrootcert=/ca",
        ),
        (MYSQL | {"mysql_protocol": "unix", "mysql_socket": "/s"}, "/app?sslmode=prefer&unix_socket=/s"),
    ],
)
def test_address_and_tls(options, end):
    table, _ = translate(options)
    assert table["auth"]["sql"]["url"].partition("//")[2] == f"mqtt:p%40ss@{end}"


def test_files_and_disabled_superusers():
    Path("rules").write_text("user ann\ntopic a\npattern b/%u\n")
    options = (
        POSTGRES | FILES | {"pg_superquery": "SELECT 1", "disable_superuser": "true", "hasher": "bcrypt"}
    )
    table, report = translate(options)
    assert (table["auth"]["password_file"], table["acl"]["file"]) == ("passwords", "rules")
    assert "superuser_query" not in table["auth"]["sql"]
    assert "its own source" in str(report.lines("warning"))
    assert "auth_opt_hasher" in str(report.lines("note"))


@pytest.mark.parametrize(
    ("changes", "line", "text"),
    [
        ({"backends": "postgres, http"}, "", "only one of"),
        ({"backends": "postgres, mysql"}, "", "only one of"),
        ({"pg_userquery": ""}, "", "needs auth_opt_pg_userquery"),
        ({"check_prefix": "true"}, "", "check_prefix"),
        ({"pg_register": "user"}, "", "pg_register"),
        ({"use_clientid_as_username": "true"}, "", "use_clientid_as_username"),
        ({"pg_aclquery": "SELECT $1, $2, $3"}, "", "placeholder $3"),
        ({}, "allow_anonymous true", "anonymous"),
        ({}, "require_certificate true\nuse_identity_as_username true", "certificates"),
        ({}, "password_file passwords", "password_file"),
        ({}, "acl_file rules", "acl_file"),
        (FILES | {"pg_aclquery": ""}, "", "aclquery"),
        (FILES | {"files_acl_path": "denying"}, "", "line 2"),
        (FILES | {"files_acl_path": "general"}, "", "line 1"),
    ],
)
def test_untranslatable_setup_admits_nobody(changes, line, text):
    Path("rules").write_text("user ann\ntopic a\n")
    Path("denying").write_text("user ann\ntopic deny a\n")
    Path("general").write_text("topic a\n")
    table, report = translate(POSTGRES | changes, line)
    assert table == {"auth": {"anonymous": "never"}}
    assert text in str(report.lines("error"))

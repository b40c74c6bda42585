"""A MySQL server of the test's own, for the long tests. TEST_MYSQLD names another version's `mysqld`."""

import os
from pathlib import Path

import pytest

from tests.support.mariadb import MariaDb, run_mariadb
from tests.support.tools import require_tool

UNPACKED = Path(__file__).parents[2] / "build/mysql/bin/mysqld"
MYSQL = pytest.param("mysql", marks=pytest.mark.full)  # the fixture's name, as a parameter


def on_mysql(*values):
    """Return a case whose first parameter names the fixture."""
    return pytest.param("mysql", *values, marks=pytest.mark.full)


class MySql(MariaDb):
    is_mysql = True

    def _choose_commands(self, options):
        mysqld = os.environ.get("TEST_MYSQLD", str(UNPACKED))
        command = [require_tool(mysqld, install="MySQL, with tests/install.sh --full"), *options]
        command.append("--mysqlx=OFF")
        return command, [*command, "--initialize-insecure"]


@pytest.fixture(scope="session")
def mysql_server():
    with run_mariadb(MySql) as server:
        yield server


@pytest.fixture
def mysql(mysql_server):
    mysql_server.query("DROP DATABASE test; CREATE DATABASE test")
    return mysql_server

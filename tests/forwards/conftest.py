import os

import pytest

from broker.cli.main import main
from tests.forwards.support import MockWebhook, SqliteFile
from tests.support.mariadb import mariadb as mariadb
from tests.support.mariadb import mariadb_server as mariadb_server
from tests.support.mysql import mysql as mysql
from tests.support.mysql import mysql_server as mysql_server
from tests.support.postgresql import postgis as postgis
from tests.support.postgresql import postgresql as postgresql
from tests.support.postgresql import postgresql_server as postgresql_server


@pytest.fixture
def sqlite(tmp_path):
    return SqliteFile(tmp_path / "history.db")


@pytest.fixture(params=["sqlite", "postgresql"])
def database(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def webhook():
    with MockWebhook() as server:
        yield server


@pytest.fixture(autouse=True)
def without_proxies(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.fixture
def ctl(capsys):
    def run(plant, *arguments):
        assert main(["ctl", "--url", plant.broker.http_address, *arguments]) == 0
        return capsys.readouterr().out

    return run

import os

import pytest

from tests.forwards.support import MockWebhook, SqliteFile
from tests.support.postgresql import run_postgresql


@pytest.fixture(scope="module")
def postgresql_server():
    with run_postgresql() as server:
        server.is_sqlite = False
        server.require_passwords()
        yield server


@pytest.fixture
def postgresql(postgresql_server):
    postgresql_server.query("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    return postgresql_server


@pytest.fixture
def sqlite(tmp_path):
    return SqliteFile(tmp_path / "history.db")


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.full)])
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

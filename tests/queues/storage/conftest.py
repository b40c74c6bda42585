import pytest


@pytest.fixture
def file(tmp_path):
    return tmp_path / "broker.db"


@pytest.fixture(params=["memory", "sqlite"])
def path(request, file):
    return file if request.param == "sqlite" else None


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr("broker.store.journal.RETRY_SECONDS", 0.005)

"""Fixtures that share one Spark session among the tests of a process."""

from __future__ import annotations

import os
import signal
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.spark.minio import BUCKET, minio_server
from tests.spark.shared_session import SharedSession, kill_jvm

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

HERE = Path(__file__).parent
TIMEOUT_SECONDS = 900  # any test may be the one that starts the JVM, on a busy machine
TIMED_OUT = pytest.StashKey[bool]()


@pytest.hookimpl(tryfirst=True)  # before xdist looks for groups
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Group the tests that use the session, so that `--dist loadgroup` starts only one JVM for them."""
    for item in items:
        if HERE in item.path.parents:
            if "shared_session" in getattr(item, "fixturenames", ()):
                item.add_marker(pytest.mark.xdist_group("spark"))
            item.add_marker(pytest.mark.timeout(TIMEOUT_SECONDS))


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item: pytest.Item):
    """Kill the JVM before a timeout is raised: an interrupted call puts py4j's answers out of step."""
    result = yield
    raise_timeout = signal.getsignal(signal.SIGALRM)

    def on_timeout(*arguments) -> None:
        item.stash[TIMED_OUT] = True
        kill_jvm()
        raise_timeout(*arguments)

    if "shared_session" in getattr(item, "fixturenames", ()) and callable(raise_timeout):
        signal.signal(signal.SIGALRM, on_timeout)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Function):
    """After a timeout, end the fixtures that rest on the session, so that the next test builds them again."""
    try:
        return (yield)
    finally:
        if TIMED_OUT in item.stash:
            item._fixtureinfo.name2fixturedefs["shared_session"][-1].finish(item._request)


@pytest.fixture(scope="session")
def shared_session(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedSession]:
    """Start nothing yet: pytest would repeat a failure of this fixture for every test that uses it."""
    shared = SharedSession(tmp_path_factory.mktemp("spark"))
    yield shared
    shared.close()


@pytest.fixture
def spark(shared_session: SharedSession) -> Iterator[SparkSession]:
    """Provide a working session, and stop any streaming queries that the test leaves running."""
    session = shared_session.get()
    yield session
    if shared_session.is_alive():
        for query in session.streams.active:
            query.stop()


@pytest.fixture(scope="session")
def minio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    with minio_server(tmp_path_factory.mktemp("minio")) as environment:
        yield environment


@pytest.fixture
def s3_url(minio: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> str:
    """Return an unused prefix on MinIO, and configure this process and its children for that server."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in minio.items():
        monkeypatch.setenv(name, value)
    return f"s3://{BUCKET}/{uuid.uuid4().hex}"

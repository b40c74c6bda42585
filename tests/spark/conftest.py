"""Fixtures that share one Spark session among the tests of a process."""

from __future__ import annotations

import os
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.spark.minio import BUCKET, minio_server
from tests.spark.shared_session import SharedSession

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

HERE = Path(__file__).parent
TIMEOUT_SECONDS = 900  # any test may be the one that starts the JVM, on a busy machine


@pytest.hookimpl(tryfirst=True)  # before xdist looks for groups
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Group the tests that use the session, so that `--dist loadgroup` starts only one JVM for them."""
    for item in items:
        if HERE in item.path.parents:
            if "shared_session" in getattr(item, "fixturenames", ()):
                item.add_marker(pytest.mark.xdist_group("spark"))
            item.add_marker(pytest.mark.timeout(TIMEOUT_SECONDS))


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

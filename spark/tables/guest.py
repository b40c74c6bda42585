"""Work beside the owner of a Spark session, without changing its settings or needing its cache."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from weakref import WeakKeyDictionary

from py4j.protocol import Py4JError
from pyspark import StorageLevel
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession

from spark.compat import VERSION
from spark.local_jvm import local_context
from spark.session import KRYO, settings_of

TIME_ZONE = "spark.sql.session.timeZone"

# Spark keeps Python workers and generated code by session, so all pipelines of a host share one guest.
_guests: WeakKeyDictionary[SparkSession, tuple[SparkSession, dict[str, str]]] = WeakKeyDictionary()
_lock = threading.Lock()


def guest_session(host: SparkSession) -> SparkSession:
    """Return a second session on the context of *host*, with the settings that *host* has now.

    Over Spark Connect, return *host*: another session would lack its artifacts, and expire on its own.
    """
    if type(host).__module__.startswith("pyspark.sql.connect"):
        return host
    with _lock:
        if host not in _guests:
            try:
                _guests[host] = (host.newSession(), {})
            except (PySparkException, Py4JError):  # a platform may forbid it
                return host
        guest, copied = _guests[host]
        wanted = _guest_settings(host)
        copied = copied or settings_of(guest)
        for key in {key for key, _ in wanted.items() ^ copied.items()}:
            with suppress(PySparkException):  # a static setting belongs to the shared context
                if key in wanted:
                    guest.conf.set(key, wanted[key])
                else:
                    guest.conf.unset(key)
        if (catalog := host.catalog.currentCatalog()) != guest.catalog.currentCatalog():
            guest.catalog.setCurrentCatalog(catalog)
        _guests[host] = (guest, wanted)
        return guest


def _guest_settings(host: SparkSession) -> dict[str, str]:
    settings = settings_of(host) | {TIME_ZONE: "UTC"}
    for key, value in list(settings.items()):
        if value.endswith("(redacted)"):  # as Spark 3.5 lists a secret
            settings[key] = str(host.conf.get(key))
        elif key.rpartition(".")[0] == "spark.sql.catalog" and "iceberg" in value:
            settings[f"{key}.cache-enabled"] = "false"  # the cache would hide that the host dropped a table
    return settings


def refresh_in_host(session: SparkSession, identifier: str) -> None:
    """Show the host of *session* a changed table. Each session caches the tables that it has read."""
    with _lock:
        hosts = [host for host, (guest, _) in _guests.items() if guest is session]
    for host in hosts:
        # The host may lack the catalog of a folder, and Spark 4.0 fails on the path of a Delta table.
        with suppress(PySparkException, Py4JError):
            host.catalog.refreshTable(identifier)


@contextmanager
def checkpointed(rows: DataFrame) -> Iterator[DataFrame]:
    """Like `cached`, but later queries need neither analyze the plan of *rows* nor assemble their columns.

    Without their plan, the rows would be lost with an executor, and Java's serializer is too slow for single
    rows. So only a local session with Kryo does this, and any other caches the rows.
    """
    context = local_context(rows.sparkSession)
    if context is None or VERSION < (4, 0) or context.getConf().get("spark.serializer") != KRYO:
        with cached(rows):
            yield rows
        return
    # In memory, Spark would estimate the size from a sample, and miss the few rows with a camera's picture.
    stored = rows.localCheckpoint(eager=False, storageLevel=StorageLevel.DISK_ONLY)
    try:
        yield stored
    finally:
        with suppress(Py4JError, OSError):  # the DataFrame's own `unpersist` does not free a checkpoint
            context._jsc.sc().unpersistRDD(stored._jdf.queryExecution().logical().rdd().id(), False)


@contextmanager
def cached(rows: DataFrame) -> Iterator[DataFrame]:
    """Cache *rows* for the block. If the platform refuses, each query computes them again."""
    try:
        rows.persist()
    except Exception:  # platforms differ in what they raise, and any other failure recurs in the query
        is_cached = False
    else:
        is_cached = True
    try:
        yield rows
    finally:
        if is_cached:
            rows.unpersist()

"""Locations and Delta tables behave alike in a folder and in a bucket."""

import datetime as dt
import json
import math
import pickle
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from deltalake import DeltaTable
from pyarrow import parquet
from pyspark.sql.pandas.types import from_arrow_schema

from spark.arrow_reader import read_batches
from spark.errors import Refused
from spark.storage import exclusive, locate, move, relative_name, remove_tree, write_whole
from spark.tables import Batch, open_table, statistics
from tests.spark.minio import PASSWORD

AT = dt.datetime(2026, 1, 2, 3, 4, 5, 678_901, dt.UTC)
SCHEMA = pa.schema(
    {"n": pa.int64(), "at": pa.timestamp("us", "UTC"), "date": pa.date32(), "hour": pa.int32()}
)


@pytest.fixture(params=["file", "s3"])
def root(request, tmp_path):
    return (
        locate(request.getfixturevalue("s3_url") if request.param == "s3" else tmp_path.as_uri()) / "my läke"
    )


@pytest.mark.parametrize(
    ("text", "path"),
    [("file:///a%20b", "/a b"), ("file://localhost/a", "/a"), ("file:/a", "/a"), ("a:b%20", "a:b%20")],
)
def test_local_locations(text, path):
    assert locate(text) == Path(path).absolute()


@pytest.mark.parametrize(
    "url",
    [
        "hdfs://n/a",
        "abfss://c@a/b",
        "dbfs:/a",
        "file://host/a",
        "s3://",
        "s3://k:secret@b",
        "s3://b/a?k=secret",
    ],
)
def test_unsupported_urls_are_refused_without_showing_credentials(url):
    with pytest.raises(Refused, match="unsupported URL") as caught:
        locate(url)
    assert caught.value.code == 2 and "secret" not in str(caught.value)


def test_file_operations(root):
    def glob(pattern):
        return sorted(relative_name(path, root) for path in root.glob(pattern))

    assert not root.exists() and glob("*") == []
    file = root / "a=1" / "b" / "x.gz"
    file.parent.mkdir(parents=True)
    write_whole(file, "one")
    assert pickle.loads(pickle.dumps(file)).read_text() == "one" and PASSWORD not in repr(file)
    assert file.stat().st_size == 3 and file.is_file() and root.is_dir()
    assert glob("*/b") == glob("a=1/*") == glob("**/b") == ["a=1/b"]
    move(file, file.with_name("y.gz"))
    assert glob("**/*.gz") == ["a=1/b/y.gz"]
    for operation in (file.read_bytes, file.stat, file.unlink):
        with pytest.raises(FileNotFoundError):
            operation()
    with exclusive(file, "busy"), pytest.raises(Refused, match="busy"), exclusive(file, "busy"):
        pass
    remove_tree(root / "a=1")
    remove_tree(root / "a=1")
    assert glob("*") == []


def commit_row(table, number, hour, replace=None):
    table.incoming.mkdir(parents=True, exist_ok=True)
    with (table.incoming / "part-0.parquet").open("wb") as file:
        parquet.write_table(pa.table({"n": [number], "at": [AT]}), file)
    batch = Batch("query", number, {"next": number + 1})
    staged = table.adopt({("2026-01-02", hour): ["part-0.parquet"]}, batch, from_arrow_schema(SCHEMA).json())
    table.commit(staged, batch, replace=replace)


def read_rows(table):
    batches = (batch for file in table.files() for batch in read_batches(file, SCHEMA, table.partitions))
    return sorted((row["n"], row["hour"]) for batch in batches for row in batch.to_pylist())


def test_delta_commits_append_or_replace(root):
    table = open_table(root, "t", "delta")
    reader = open_table(root, "t", "delta")
    commit_row(table, 0, 3)
    commit_row(table, 1, 4)
    assert [kept["batch"] for kept in reader.progress()] == [0, 1]
    commit_row(table, 2, 3, replace=("2026-01-02", 3))
    assert read_rows(reader) == [(1, 4), (2, 3)]
    commit_row(table, 3, 5, replace="all")
    assert read_rows(reader) == [(3, 5)]
    assert [kept["batch"] for kept in reader.progress()] == [0, 1, 2, 3]
    assert reader.end_of(Batch("query", 2)) == {"next": 3}
    bounds = json.loads(statistics(reader.files()[0]))
    assert bounds["minValues"]["at"] == "2026-01-02T03:04:05.678Z"
    assert bounds["maxValues"]["at"] == "2026-01-02T03:04:05.679Z"


ORDINARY = {
    "n": [1, 2],
    "number": [1.5, None],
    "flag": [True, False],
    "day": [AT.date()] * 2,
    "text": ["a", "é"],
}


@pytest.mark.parametrize(
    ("values", "has_bounds"),
    [
        (pa.array([None, None], pa.float64()), True),
        ([b"a", b"b"], True),
        ([[1], [2]], True),
        ([1.5, math.nan], False),
        ([1.5, math.inf], False),
        (["a", "b" * 300], False),
        ([Decimal("1.5"), None], False),
        ([{"x": 1}, None], False),
    ],
    ids=["nulls", "binary", "array", "NaN", "infinity", "long text", "decimal", "struct"],
)
def test_a_file_has_bounds_for_all_its_columns_or_for_none(tmp_path, values, has_bounds):
    rows = pa.table(ORDINARY | {"other": values})
    table = open_table(tmp_path, "t", "delta")
    table.incoming.mkdir(parents=True)
    parquet.write_table(rows, table.incoming / "part-0.parquet", row_group_size=1)
    schema = from_arrow_schema(pa.schema([*rows.schema, SCHEMA.field("date"), SCHEMA.field("hour")]))
    batch = Batch("query", 0, {})
    table.commit(table.adopt({("2026-01-02", 3): ["part-0.parquet"]}, batch, schema.json()), batch)
    found = json.loads(statistics(table.files()[0]))
    assert list(found.get("minValues", ())) == list(found.get("maxValues", ())) == list(ORDINARY) * has_bounds
    dataset = DeltaTable(table.path).to_pyarrow_dataset()
    filters = [pc.field(name) == each[0] for name, each in ORDINARY.items()]
    for where in (*filters, pc.field("number").is_null(), pc.field("other").is_null()):
        assert dataset.to_table(filter=where).num_rows == rows.filter(where).num_rows, where


def test_a_second_writer_cannot_repeat_a_batch_in_a_bucket(s3_url):
    commit_row(open_table(s3_url, "t"), 0, 3)
    with pytest.raises(Refused, match="another job has committed batch 0"):
        commit_row(open_table(s3_url, "t"), 0, 3)
    assert read_rows(open_table(s3_url, "t")) == [(0, 3)]

"""Locations behave alike in a folder and in a bucket."""

import pickle
from pathlib import Path

import pytest

from spark.errors import Refused
from spark.storage import exclusive, list_files, list_names, locate, move, remove_tree, write_durably
from tests.spark.minio import PASSWORD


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
        "https://host/a",
        "s3a://k:secret@b/a",
        "abfss://c@a/b?sig=secret",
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


@pytest.mark.parametrize(
    "url", ["hdfs://n:8020/a", "abfss://c@a.example/b", "dbfs:/a", "s3a://b/a", "gs://b"]
)
def test_urls_of_the_session_are_kept(url):
    assert str(locate(f"{url}/") / "x") == f"{url}/x"


def test_file_operations(root):
    assert not root.exists() and (list_names(root), list_files(root)) == ([], {})
    file = root / "a=1" / "b" / "x.gz"
    write_durably(file, "one")
    assert pickle.loads(pickle.dumps(file)).read_bytes() == b"one" and PASSWORD not in repr(file)
    move(file, file.parent / "y.gz")
    assert (list_names(root), list_files(root)) == (["a=1"], {"a=1/b/y.gz": 3})
    for operation in (file.read_bytes, file.unlink):
        with pytest.raises(FileNotFoundError):
            operation()
    with exclusive(file, "busy"), pytest.raises(Refused, match="busy"), exclusive(file, "busy"):
        pass
    remove_tree(root / "a=1")
    remove_tree(root / "a=1")
    assert list_files(root) == {}

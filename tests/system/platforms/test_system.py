"""Fallbacks for features that a system lacks."""

import contextlib
import errno
import fcntl
import os
import resource
from unittest.mock import Mock

import pytest

from broker.runtime import system
from broker.store.database import connect


@pytest.mark.parametrize("sync", [system.sync_file, system.sync_data])
def test_full_sync_falls_back_only_if_unsupported(sync, monkeypatch):
    outcomes = [0, OSError(errno.EIO, "disk failed"), OSError(errno.ENOTSUP, "network share")]
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", Mock(side_effect=outcomes))
    monkeypatch.setattr(os, "fsync", Mock())
    monkeypatch.delattr(os, "fdatasync", raising=False)
    sync(7)
    fcntl.fcntl.assert_called_once_with(7, 51)
    with pytest.raises(OSError, match="disk failed"):
        sync(7)
    os.fsync.assert_not_called()
    sync(7)
    os.fsync.assert_called_once_with(7)


def test_store_asks_sqlite_for_full_syncs(tmp_path):
    with contextlib.closing(connect(str(tmp_path / "b.db"))) as db:
        assert db.execute("PRAGMA fullfsync").fetchone() == (1,)


def test_positioned_io_without_pread_and_pwrite(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "pread")
    monkeypatch.delattr(os, "pwrite")
    with open(tmp_path / "file", "w+b", buffering=0) as file:
        file.write(b"abcdef")
        system.write_at(file.fileno(), b"XY", 2)
        assert system.read_at(file.fileno(), 4, 1) == b"bXYe"


def test_descriptor_limit_rises_when_the_hard_limit_is_rejected(monkeypatch):
    limits = [256, resource.RLIM_INFINITY]

    def setrlimit(_, wanted):
        if not 0 < wanted[0] <= 24_576:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = wanted

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    system.raise_descriptor_limit()
    assert system.descriptor_limit() == 24_576


def test_state_folder_without_user_ids(monkeypatch):
    monkeypatch.delattr(os, "geteuid")
    assert system.state_folder({"LOCALAPPDATA": "local"}) == os.path.join("local", "pybroker")

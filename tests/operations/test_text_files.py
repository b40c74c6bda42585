"""An edit in place survives a crash, a full disk and other editors."""

import errno
import os
from pathlib import Path

import pytest

from broker.auth.password_file import read_passwords, update_user
from broker.runtime import system
from broker.runtime.text_files import edit_file
from tests.auth.support import entry, write_users


class Crash(BaseException):
    pass


def fail_after(monkeypatch, byte_count, error):
    write_at = system.write_at

    def write_some(descriptor, data, offset):
        nonlocal byte_count
        if not byte_count:
            raise error
        written = write_at(descriptor, data[:byte_count], offset)
        byte_count -= written
        return written

    monkeypatch.setattr(system, "write_at", write_some)


@pytest.mark.parametrize("byte_count", [0, 1, 50, 100])
@pytest.mark.parametrize(("user", "afterwards"), [("ann", ["bob"]), ("eve", ["ann", "bob", "eve"])])
def test_crash_leaves_the_old_or_the_new_users(monkeypatch, byte_count, user, afterwards):
    encoded = entry(user).strip().partition(":")[2] if user == "eve" else None
    with monkeypatch.context() as patch, pytest.raises(Crash):
        fail_after(patch, byte_count, Crash())
        update_user("passwords", user, encoded)
    expected = afterwards if byte_count else ["ann", "bob"]
    assert list(read_passwords("passwords")) == expected
    assert Path("passwords").read_text() == "".join(map(entry, expected))


def test_repair_by_hand_after_a_crash_is_kept(monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(Crash):
        fail_after(patch, 50, Crash())
        update_user("passwords", "ann", None)
    write_users("eve", "joe")
    assert list(read_passwords("passwords")) == ["eve", "joe"]


def test_full_disk_changes_nothing(monkeypatch):
    before = Path("passwords").read_bytes()
    fail_after(monkeypatch, 3, OSError(errno.ENOSPC, "full"))
    with pytest.raises(OSError, match="full"):
        edit_file("passwords", lambda data: b"# a longer file\n" + data)
    assert Path("passwords").read_bytes() == before


@pytest.mark.parametrize("renames", [False, True])
def test_edit_by_another_program_is_not_lost(renames):
    def change(data):
        if b"eve:" not in data:
            Path("new" if renames else "passwords").write_bytes(data + entry("eve").encode())
            if renames:
                os.replace("new", "passwords")
        return data + entry("joe").encode()

    edit_file("passwords", change)
    assert list(read_passwords("passwords")) == ["ann", "bob", "eve", "joe"]
    assert os.listdir() == ["passwords"]

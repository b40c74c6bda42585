"""A function or pattern that hangs or crashes costs only its message."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from spark.errors import Refused
from spark.silver import isolation
from spark.silver.documents import binary_parser
from spark.silver.messages import check_rules, decode_here
from spark.silver.rules import rules_of
from tests.spark.decoding import NOON, RULE, results

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="inspects /proc")

SOURCE = """
import ctypes, os, signal, time

def read(topic, data):
    word = data.split()[0]
    if word == b"deaf":
        signal.signal(signal.SIGALRM, signal.SIG_IGN)
    if word == b"orphan":
        print(os.getpid())
        os.kill(os.getppid(), signal.SIGKILL)
    while word in (b"loop", b"orphan"):
        pass
    if word in (b"sleep", b"deaf"):
        time.sleep(1000)
    if word == b"slow":
        time.sleep(0.3)
    if word == b"brief-sleep":
        time.sleep(1.8)
    while word == b"brief-loop" and time.process_time() < 1.5:
        pass
    if word == b"segfault":
        ctypes.string_at(0)
    if word == b"exit":
        os._exit(7)
    return {"pid": os.getpid()} if word == b"pid" else {"a": 1}
"""
GOOD = {"a": 1}


@pytest.fixture(autouse=True)
def fresh_history(monkeypatch):
    isolation._history.cache_clear()
    monkeypatch.setattr(isolation, "MEMORY_SECONDS", 1e12)


def function_rule(folder, source=SOURCE, timeout=2):
    (folder / "mine.py").write_text(source)
    table = RULE | {"format": "python", "function": "mine.py:read", "timeout": timeout}
    return rules_of({"rule": [table]}, folder=folder)[0]


def run(rule, *payloads):
    messages = [{"topic": "t", "payload": each.encode(), "received_at": NOON} for each in payloads]
    return results(decode_here([rule], messages))


@pytest.mark.parametrize(
    ("payload", "cause"),
    [
        *((payload, "timed out (timeout = 2 s)") for payload in ("loop", "sleep", "deaf")),
        ("segfault", "crashed with signal 11 (Segmentation fault)"),
        ("exit", "ended its process with exit code 7"),
    ],
)
def test_only_the_bad_message_is_quarantined(tmp_path, payload, cause):
    assert run(function_rule(tmp_path), "ok", payload, "ok") == [GOOD, f"mine.py:read: {cause}", GOOD]


def test_a_pattern_that_backtracks_times_out():
    [rule] = rules_of({"rule": [RULE | {"format": "regex", "pattern": "^(?P<a>(1+)+)$", "timeout": 2}]})
    assert run(rule, "1" * 60 + "x", "1") == ["regex: timed out (timeout = 2 s)", GOOD]


def test_a_repeated_frame_is_not_tried_again_by_later_tasks(tmp_path):
    rule = function_rule(tmp_path)
    run(rule, "sleep", "sleep")
    first, *between, last = run(rule, "pid", *["sleep", "ok"] * 1000, "pid")
    assert between == ["mine.py:read: timed out (timeout = 2 s)", GOOD] * 1000
    assert first == last


@pytest.mark.parametrize("word", [pytest.param("loop", marks=pytest.mark.full), "sleep"])
def test_different_bad_frames_get_less_time(tmp_path, word):
    """The last frame needs less than the rule's timeout, so only a shorter limit can stop it."""
    frames = (each for n in range(8) for each in (f"{word} {n}", "ok"))
    *found, last = run(function_rule(tmp_path), *frames, f"brief-{word}")
    assert found[1::2] == [GOOD] * 8
    assert last == "mine.py:read: timed out (timeout = 2 s, shortened after earlier timeouts)"


def test_the_shorter_limit_leaves_time_for_slow_good_messages(tmp_path):
    found = run(function_rule(tmp_path), "slow", "sleep 1", "sleep 2", "sleep 3", "slow")
    assert found[0] == found[-1] == GOOD


def test_a_child_that_was_killed_while_idle_costs_nothing(tmp_path):
    parser = binary_parser(function_rule(tmp_path))
    os.kill(parser("t", b"pid")["pid"], signal.SIGKILL)
    assert parser("t", b"ok") == GOOD


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("import time; time.sleep(1000)", "timed out"),
        ("import os; os.abort()", "crashed"),
        ("1 / 0", "ZeroDivisionError"),
    ],
)
def test_loading_is_protected(tmp_path, monkeypatch, source, cause):
    monkeypatch.setattr(isolation, "MIN_LOAD_SECONDS", 2)
    with pytest.raises(Refused, match=f"rule r: cannot load mine.py:read: {cause}"):
        check_rules([function_rule(tmp_path, source)])


def test_no_child_or_descriptor_outlasts_its_task(tmp_path):
    run(function_rule(tmp_path), "ok")
    descriptors = len(os.listdir("/proc/self/fd"))
    for version in range(10):
        found = run(function_rule(tmp_path, f"{SOURCE}# {version}"), "pid", "exit", "pid")
        assert not any(Path(f"/proc/{each['pid']:.0f}").exists() for each in found[::2])
    assert len(os.listdir("/proc/self/fd")) <= descriptors


def test_a_child_keeps_no_descriptor_of_its_parent(tmp_path):
    reader, writer = os.pipe()
    parser = binary_parser(function_rule(tmp_path))
    os.close(writer)
    os.set_blocking(reader, False)
    with open(reader, "rb", buffering=0) as pipe:
        assert pipe.read(1) == b""
    assert parser("t", b"ok") == GOOD


@pytest.mark.full
def test_a_looping_child_ends_without_its_parent(tmp_path):
    function_rule(tmp_path)
    rules = tmp_path / "r.toml"
    rules.write_text('[[rule]]\nname="r"\nfilter="t"\nformat="python"\nfunction="mine.py:read"\ntimeout=2')
    command = [sys.executable, "-m", "spark.explain", "--schemas", rules, "t", "orphan"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, cwd=Path(__file__).parents[2]) as parent:
        child = int(parent.stderr.readline())
        try:
            parent.communicate(timeout=60)  # the child holds stderr open
        except subprocess.TimeoutExpired:
            with suppress(ProcessLookupError):
                os.kill(child, signal.SIGKILL)
            raise
    assert parent.returncode == -signal.SIGKILL

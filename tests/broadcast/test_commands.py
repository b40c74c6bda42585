"""`pybroker bq` against a real Consul."""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys

import pytest

from broker.cli.main import main
from tests.support.effort import quick_first


@pytest.fixture
def bq(consul, capfd, monkeypatch, tmp_path):
    """Run a command in this process and return its exit status, output and error output."""
    monkeypatch.setattr("broker.cli.log_format.configure", lambda *_: None)  # keep pytest's log handlers

    def run(*arguments, stdin=b"", url=consul.url):
        (tmp_path / "stdin").write_bytes(stdin)
        with (tmp_path / "stdin").open() as file:
            monkeypatch.setattr(sys, "stdin", file)
            try:
                status = main(["bq", *arguments, "--consul", url])
            except SystemExit as error:
                status = error.code
        return status, *capfd.readouterr()

    return run


@contextlib.contextmanager
def started(consul, *arguments, stdout=subprocess.PIPE):
    command = [sys.executable, "-m", "broker", "bq", *arguments, "--consul", consul.url]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=stdout, stderr=subprocess.PIPE, bufsize=0
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def test_commands(bq, consul):
    assert bq("publish", "--type", "HA", '{"state":\n"failed"}') == (0, "1\n", "")
    assert bq("publish", stdin=b'\xef\xbb\xbf"a"\r\n\r\n1.10') == (0, "2\n3\n", "")
    assert bq("publish", "--raw", stdin=b"[1e999]\r\n\xff\nNaN\n\n") == (0, "4\n5\n6\n7\n", "")
    status, output, _ = bq("follow", "--node", "a", "--count", "6")
    lines = output.splitlines()
    messages = [json.loads(line, parse_float=str)["message"] for line in lines[:3]]
    assert status == 0
    assert [each["message_type"] for each in messages] == ["HA", "MESSAGE", "MESSAGE"]
    assert [each["payload"] for each in messages] == [{"state": "failed"}, "a", "1.10"]
    assert lines[3:] == [
        '{"number":4,"message":[1e999]}',
        '{"number":5,"base64":"/w=="}',
        '{"number":6,"base64":"TmFO"}',
    ]
    assert bq("trim", "--keep", "2") == (0, "5\n", "")
    nodes = {"a": {"mark": 6, "unread": 1, "active": False}}
    assert json.loads(bq("status")[1]) == {"newest": 7, "oldest": 6, "nodes": nodes}
    assert bq("forget", "a") == (0, "", "")
    assert consul.keys() == ["bq/6", "bq/7", "epoch"]


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (b"{", "line 2 is not JSON"),
        (b"[" * 100_000, "line 2 is not JSON"),
        (b"1" * 10**6, "line 2: .* too large"),
    ],
    ids=["syntax", "depth", "size"],
)
def test_publish_stops_at_a_bad_line(bq, consul, line, cause):
    status, output, errors = bq("publish", stdin=b"1\n%s\n3\n" % line)
    assert (status, output) == (2, "1\n")
    assert re.search(cause, errors)
    assert consul.keys("bq/") == ["bq/1"]


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("publish hello", "--raw"),
        ("publish 1 --timeout 0", "timeout"),
        ("publish 1 --prefix /", "prefix"),
        ("publish 1 --counter-key bq/1", "counter key"),
        ("follow", "--node"),
        ("follow --node ..", "node name"),
        ("follow --node a --wait nan", "--wait"),
        ("trim --keep -1", "--keep"),
    ],
)
def test_bad_arguments(bq, consul, command, cause):
    status, output, errors = bq(*command.split())
    assert (status, output, consul.keys()) == (2, "", [])
    assert cause in errors


def test_missing_extra(bq, monkeypatch):
    monkeypatch.setitem(sys.modules, "aiohttp", None)
    status, _, errors = bq("status")
    assert status == 2 and "pip install '.[consul]'" in errors


def test_unreachable_consul(bq):
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{reserved.getsockname()[1]}"
        status, _, errors = bq("follow", "--node", "a", url=url)
    assert status == 1 and f"Consul at {url}" in errors


@pytest.mark.parametrize(
    "command", ["publish 1", "follow --node a --count 1", "status", "trim --keep 0", "forget a"]
)
def test_token(bq, secure_consul, monkeypatch, command):
    secure_consul.put({"bq/1": 1, "bq/2": 2, "bq-delivered/a": 1})
    for token, expected, cause in [
        ("", 1, "CONSUL_HTTP_TOKEN"),
        ("wrong", 1, "ACL not found"),
        (secure_consul.token, 0, ""),
    ]:
        monkeypatch.setenv("CONSUL_HTTP_TOKEN", token)
        status, _, errors = bq(*command.split(), url=secure_consul.url)
        assert status == expected and cause in errors


@pytest.mark.parametrize("number", quick_first(1, [signal.SIGTERM, signal.SIGINT]))
def test_signal_writes_the_mark_and_frees_the_lock(bq, consul, number):
    consul.put({"bq/1": 1})
    with started(consul, "follow", "--node", "a") as process:
        assert process.stdout.readline() == b'{"number":1,"message":1}\n'
        status, _, errors = bq("follow", "--node", "a")
        assert status == 3 and "20 s" in errors
        consul.put({"bq/2": 2})
        assert process.stdout.readline() == b'{"number":2,"message":2}\n'
        process.send_signal(number)
        assert process.communicate() == (b"", b"") and process.returncode == 0
    assert (consul.get("bq-delivered/a"), consul.keys("bq-receiver/")) == (b"2", [])


def test_failed_output_leaves_the_mark(consul):
    consul.put({"bq/1": 1})
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe, started(consul, "follow", "--node", "a", stdout=pipe) as process:
        assert b"cannot write to standard output" in process.stderr.read()
        assert process.wait() == 1
    assert consul.keys() == ["bq/1"]


@pytest.mark.full
@pytest.mark.parametrize(("number", "wait"), [(signal.SIGTERM, "0"), (signal.SIGKILL, "60")])
def test_receiver_stopped_before_its_mark_repeats_one_message(bq, consul, number, wait):
    consul.put({"bq/1": 1, "bq/2": "x" * 300_000})  # more than a pipe holds
    with started(consul, "follow", "--node", "a") as process:
        assert process.stdout.readline() and process.stdout.read(1)
        process.send_signal(number)
        process.wait()
    status, output, _ = bq("follow", "--node", "a", "--count", "1", "--wait", wait)
    assert (status, json.loads(output)["number"]) == (0, 2)


@pytest.mark.full
def test_lines_are_published_as_they_arrive(consul):
    with started(consul, "publish", "--raw") as process:
        process.stdin.write(b"hello\n")
        assert process.stdout.readline() == b"1\n"
        process.send_signal(signal.SIGINT)
        assert process.wait() == 130
    assert (
        subprocess.check_output([consul.program, "kv", "get", f"-http-addr={consul.url}", "bq/1"])
        == b"hello\n"
    )

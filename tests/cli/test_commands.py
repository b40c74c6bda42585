"""Flags, help, `check` and `settings`, run in this process."""

import errno
import os
import re
import shlex
import socket
import sys
from pathlib import Path

import pytest
import trustme

from broker import Broker, Config, __version__
from broker.__main__ import main
from broker.cli.banner import describe_listener, example_command
from broker.cli.main import COMMANDS, parse_arguments
from broker.config import Protocol, changed_settings, every_setting, load
from broker.operations.installation.locations import default_store_path
from tests.store.contents import write_fixed
from tests.support.ports import free_port

LOCAL = "clients of this machine, without authentication"
HOOKS = """\
from broker import HookBase
class Login(HookBase):
    def on_connect(self, client, packet): pass
class Short(HookBase):
    def on_connect(self): pass
class Plain: pass
def broken(): raise KeyError("TOKEN")
def factory(): return Login()
instance = Login()
"""


@pytest.fixture
def run(capsys, monkeypatch, tmp_path):
    """Run a command line in a scratch folder; return its status, output and errors."""
    monkeypatch.setattr("broker.cli.log_format.configure", lambda level, form: None)
    monkeypatch.setattr(sys, "path", sys.path[:])
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path / "state"))
    monkeypatch.delenv("PYBROKER_STORE_PATH", raising=False)
    monkeypatch.chdir(tmp_path)
    Path("a.toml").write_text("[limits]\nmaximum_qos = 1")
    Path("sample.py").write_text(HOOKS)

    def run(line):
        try:
            status = main(shlex.split(line))
        except SystemExit as stop:
            status = stop.code
        return status, *capsys.readouterr()

    return run


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("check a.toml", "maximum_qos = 1"),
        ("-c a.toml check", "maximum_qos = 1"),
        ("--config=a.toml -- check", "maximum_qos = 1"),
        ("--listen 2881 -p2882 check --port 2883", ':2881", "tcp://127.0.0.1:2882", "tcp://127.0.0.1:2883"]'),
        ("-v check", 'log.level = "debug"'),
        ("check --log-level DEBUG --set log.level=error", 'log.level = "debug"'),
        ("check --log-format JSON", 'log.format = "json"'),
        ("check", "kept in CWD/state/broker.db and survive a power loss\n"),
        ("check --set store.fsync=normal", "not a power loss"),
        ("check --set store.fsync_for=a/+=normal", "a power loss can cost messages on 'a/+'"),
        ("check --set store.fsync_for=a/+=always", "survive a power loss\n"),
        ("check --set store.delay_retained=a/+", "the last ten seconds of retained values on 'a/+'"),
        ("check --set store.path=:memory:", "kept in memory"),
        ("check --set message_log.path=log", 'message_log.path = "CWD/log"'),
        ("check --hook sample.py:factory", "on_connect hooks accept"),
        ("check --hook sample.py:instance", "on_connect hooks accept"),
        ("check --set hooks=sample.py:Login --hook broker:Dedup", '["sample.py:Login", "broker:Dedup"]'),
        ("--version", f"pybroker {__version__}\n"),
        ("check --version", f"pybroker {__version__}\n"),
        ("--help", "tcp://127.0.0.1:1883"),
        ("settings TLS", '# handshake_timeout = "30s"'),
    ],
)
def test_output(run, line, expected):
    status, output, errors = run(line)
    assert (status, errors) == (0, "")
    assert expected.replace("CWD", os.getcwd()) in output
    assert set(os.listdir()) <= {"a.toml", "sample.py", "__pycache__"}


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("start", "unknown command 'start'"),
        ("a.toml", "use --config"),
        ("--conf a.toml", "unrecognized arguments: --conf"),
        ("--listen", "expected one argument"),
        ("--log-format xml", "invalid choice"),
        ("-p 99999", "0 to 65535"),
        ("--log-level debug store", "store --help"),
        ("check a.toml -c b.toml", "not both"),
        ("check --set store.fsync_for=a/#/b=never", "store.fsync_for"),
        ("settings nonsense", "no setting"),
    ],
)
def test_usage_errors(run, line, message):
    status, output, errors = run(line)
    assert (status, output) == (2, "")
    assert re.fullmatch(f"pybroker: .*{message}.*\n", errors)


@pytest.mark.parametrize("command", ["serve", "check"])
@pytest.mark.parametrize(
    ("flags", "expected_status", "message"),
    [
        ("-c missing.toml", 2, "cannot be read"),
        ("--set limits.maximum_qos=3", 2, "--set: limits.maximum_qos = 3"),
        ("--set listen=", 2, "listen is empty"),
        ("--set uvloop=true", 2, "pip install uvloop"),
        ("--listen http://localhost:1", 2, "--listen"),
        ("--listen tcp://2883", 2, "2883"),
        ("--listen tcp://127.0.0.1:99999", 2, "65535(?!.*IPv6)"),
        ("--listen tls://127.0.0.1:0", 2, "tls.certificate"),
        ("--set tls.certificate=missing.pem", 2, "missing.pem"),
        ("--set tls.certificate=a.toml", 2, "a.toml"),
        ("--set message_log.path=log --set message_log.topics=a/#/b", 2, "a/#/b"),
        ("--set message_log.path=a.toml", 2, "message_log.path"),
        ("--set store.path=.", 1, "(folder|directory)"),
        ("--set store.path=a.toml/b.db", 1, "a.toml"),
        ("--set store.path=sample.py", 1, "sample.py"),
        ("--listen unix:missing/s", 1, "missing/s"),
        ("--listen unix:a.toml", 1, "a.toml"),
        ("--listen unix:s --listen unix:./s", 1, "unix:./s"),
        ("--hook sample", 2, "--hook: .*module:Class"),
        ("--hook no_such_module:Login", 2, "No module named"),
        ("--hook missing.py:Login", 2, "No such file"),
        ("--hook sample.py:Logon", 2, "no attribute 'Logon'"),
        ("--hook sample.py:Plain", 2, "HookBase"),
        ("--hook sample.py:Short", 2, "on_connect"),
        ("--hook sample.py:broken", 2, "TOKEN.*line 7"),
    ],
)
def test_check_and_serve_refuse_the_same(run, monkeypatch, command, flags, expected_status, message):
    monkeypatch.setitem(sys.modules, "uvloop", None)
    status, output, errors = run(f"{command} --set listen=0 {flags}")
    assert (status, output) == (expected_status, "")
    assert re.fullmatch(f"pybroker: .*{message}.*\n", errors)


def test_check_finds_unusable_addresses(run, monkeypatch):
    def refuse(self, address):
        raise OSError(errno.EADDRNOTAVAIL, "not an address of this machine")

    assert "uses the same address" in run("check -p 2883 --listen ws://localhost:2883")[2]
    monkeypatch.setattr(socket.socket, "bind", refuse)
    assert "not an address of this machine" in run("check")[2]


def test_check_leaves_an_existing_store_unchanged(run, tmp_path):
    write_fixed(tmp_path / "b.db")
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    assert run("check --set store.path=b.db")[0] == 0
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_check_loads_certificates_beside_the_file(run):
    os.mkdir("etc")
    trustme.CA().issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path("etc/s.pem")
    Path("etc/b.toml").write_text(
        'listen = "mqtts://127.0.0.1"\n'
        'tls = {certificate = "s.pem", client_ca = "s.pem", client_certificates = "required"}'
    )
    assert "tls://127.0.0.1:8883 for clients with a client certificate" in run("check etc/b.toml")[1]
    assert "none-such" in run("check etc/b.toml --set tls.ciphers=none-such")[2]


def test_check_output_is_valid_input(run):
    first = run(f"check -p 2883 --set store.path=b.db --set message_log.topics=a/#,{'b' * 300}")
    assignments = re.findall("^set: (.*)", first[1], re.MULTILINE)
    assert len(assignments) >= 3
    assert run("check " + shlex.join(f"--set={each}" for each in assignments)) == first


def test_check_heads_its_settings_and_reports_a_missing_import_once(run, caplog):
    Path("m.conf").write_text(f"user root\npersistence true\npersistence_location {os.getcwd()}\n")
    status, output, errors = run("check m.conf")
    assert status == 0
    assert output.partition("\nset: ")[0].endswith("\nsettings that differ from pybroker's defaults:")
    assert (
        len(re.findall("mosquitto.db (?:was not found|does not exist)", output + errors + caplog.text)) == 1
    )


def test_ctl_says_that_no_broker_runs_with_the_named_file(run, monkeypatch, tmp_path):
    monkeypatch.setattr("broker.operations.installation.locations.RUNTIME_SOCKET", f"{tmp_path}/{{user}}/ctl")
    Path("b.toml").write_text(f'http.listen = "127.0.0.1:{free_port()}"')
    status, _, errors = run("ctl clients -c b.toml")
    assert status == 1
    assert (
        f"found no broker that runs with {os.path.realpath('b.toml')}" in errors and "-c FILE" not in errors
    )


def test_settings_prints_a_template_of_the_defaults(run):
    template = run("settings")[1]
    Path("b.toml").write_text(template)
    assert load("b.toml", {}) == Config()
    without_tables = re.sub(r"(?ms)^# \[\[.*?(?=^\[|\Z)", "", template)
    uncommented, count = re.subn("(?m)^# ", "", without_tables)
    Path("b.toml").write_text(uncommented)
    assert count == sum(not setting.table for setting in every_setting().values())
    assert load("b.toml", {}) == load(None, {}, ["capacity.fast_lane=true"])
    assert changed_settings(load("b.toml", {})).keys() <= {"capacity.fast_lane"}


@pytest.mark.parametrize(
    ("key", "number"),
    [
        ("limits.maximum_queued_bytes", "64MiB"),
        ("limits.outbound_receive_maximum", 10_000),
        ("queues.in_flight", 100),
        ("queues.maximum_deliveries", 5),
    ],
)
def test_auto_is_the_default_and_its_number_is_not(run, key, number):
    assert key in run(f"check --set {key}={number}")[1]
    assert run(f"check --set {key}=Auto") == run("check")
    assert '"auto" or a whole number' in run(f"check --set {key}=automatic")[2]


@pytest.mark.parametrize("command", ["", *COMMANDS])
def test_help_examples_parse(run, command):
    examples = re.findall(r"^  pybroker(.*?)(?:  | >|$)", run(f"{command} --help")[1], re.MULTILINE)
    assert examples
    for example in examples:
        assert "--help" in example or parse_arguments(shlex.split(example)).run


@pytest.mark.parametrize(
    ("url", "anonymous", "clients"),
    [
        ("tcp://127.1.2.3:1883", "loopback", LOCAL),
        ("tcp://localhost:1883", "loopback", LOCAL),
        ("tls://[::1]:8883", "loopback", LOCAL),
        ("unix:/run/mqtt.sock", "loopback", LOCAL),
        ("tcp://[::]:1883", "loopback", LOCAL + "; clients from other machines are refused"),
        ("ws://*:8083/mqtt", "loopback", LOCAL + "; clients from other machines are refused"),
        ("tcp://localhost.example:1883", "loopback", "nobody"),
        ("tcp://0.0.0.0:1883", "everywhere", "everybody"),
        ("unix:/run/mqtt.sock", "never", "nobody"),
    ],
)
def test_banner_says_who_may_connect(url, anonymous, clients):
    broker = Broker(Config(protocol=Protocol(anonymous=anonymous)))
    assert describe_listener(url, broker).startswith(f"{url} for {clients}")


@pytest.mark.parametrize(
    ("urls", "expected"),
    [
        (["tcp://[::1]:1883"], "pybroker pub -h ::1 -p 1883 -t hello -m world"),
        (["ws://127.0.0.1:80/mqtt", "tcp://*:1"], "-h localhost -p 1 -t"),
        (["tls://127.0.0.1:8883"], "-p 8883 --cafile ca.pem"),
        (["unix:/a b"], "mosquitto_pub --unix '/a b'"),
        (["unix:/a", "tcp://*:1"], "pybroker pub -h localhost"),
        (["wss://127.0.0.1:443/mqtt"], "WebSocket with the address wss://127.0.0.1:443/mqtt"),
    ],
)
def test_example_command(urls, expected):
    assert expected in example_command(urls)


@pytest.mark.parametrize(
    ("user_id", "environ", "folder"),
    [
        (1000, {"STATE_DIRECTORY": "/s/a:/s/b", "XDG_STATE_HOME": "/x"}, "/s/a"),
        (1000, {"XDG_STATE_HOME": "/x", "HOME": "/h"}, "/x/pybroker"),
        (1000, {"HOME": "/h"}, "/h/.local/state/pybroker"),
        (0, {"XDG_STATE_HOME": "/x", "HOME": "/h"}, "/var/lib/pybroker"),
    ],
)
def test_default_store_path(monkeypatch, user_id, environ, folder):
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: user_id)
        patch.setattr(os, "environ", environ)
        assert default_store_path() == f"{folder}/broker.db"

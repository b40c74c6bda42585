"""`pybroker passwd`, and what `pybroker check` says about access."""

import io
import os
import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trustme

from broker.__main__ import main
from broker.auth.password_file import read_passwords
from tests.auth.support import PASSWORDS, entry, write_users

HOW_TO_APPLY = "a running broker applies this at `pybroker ctl reload` or SIGHUP\n"
SECRET = "hunter2" * 5
BRIDGE = '[[bridges]]\nname = "up"\naddress = "wss://127.0.0.1/?token=hunter2"\ntopics = [{filter = "a"}]\n'
BRIDGE_LOGIN = 'user_name = "u"\npassword = "hunter2"'
CALLBACK = 'auth.http.url = "http://127.0.0.1/?key=hunter2"\n'
TOKENS = 'auth.jwt.jwks_url = "http://127.0.0.1/keys"\nauth.jwt.issuer = "a"\nauth.jwt.audience = "mqtt"\n'
CABLE = 'listen = "ws://127.0.0.1:0"\ncable.enabled = true\n'
CERTIFICATE_NAMES = """
listen = "tls://127.0.0.1:0"
tls.certificate = "server.pem"
tls.client_ca = "server.pem"
tls.client_certificates = "optional"
tls.user_name = "common_name"
"""
GUESTS = """
from broker import LoginHook

class Guests(LoginHook):
    def authenticate(self, client, packet):
        return client.user_name == "guest"
"""


@pytest.fixture
def run(capsys, caplog, monkeypatch):
    """Return the status of a command line and everything that it printed or logged."""
    monkeypatch.setattr("broker.cli.log_format.configure", lambda level, form: None)

    def run(line, stdin=b"hunter2\r\n", typed=()):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        monkeypatch.setattr("sys.stdin.isatty", lambda: bool(typed))
        monkeypatch.setattr("getpass.getpass", lambda prompt: typed.pop())
        status = main(shlex.split(line))
        output = "".join(capsys.readouterr()) + caplog.text
        assert "hunter2" not in output
        return status, output

    return run


def test_passwd_adds_changes_and_removes(run):
    assert run("passwd new Zoë") == (0, "new: added Zoë\n" + HOW_TO_APPLY)
    assert os.stat("new").st_mode & 0o777 == 0o600
    assert read_passwords("new")["Zoë"].matches(b"hunter2")
    assert run("passwd --argon2 new Zoë", typed=["ä", "ä"])[0] == 0
    assert run("passwd new Zoë", typed=["a", "b"]) == (2, "pybroker: the passwords do not match\n")
    assert read_passwords("new")["Zoë"].matches("ä".encode())
    assert run("passwd -D new Zoë")[0] == 0
    assert Path("new").read_text() == ""


def test_passwd_keeps_other_lines_links_and_mode(run):
    Path("passwords").write_text(f"# staff\nbob:plain\n{entry('ann')}bob:again")
    os.chmod("passwords", 0o644)
    os.symlink("passwords", "link")
    assert run("passwd -D link bob")[0] == 0
    assert Path("passwords").read_text() == f"# staff\n{entry('ann')}"
    assert os.stat("passwords").st_mode & 0o777 == 0o644


@pytest.mark.parametrize(
    ("arguments", "stdin", "cause"),
    [
        ("passwords a:b", b"x", "invalid user name"),
        ("passwords 'a\nb'", b"x", "invalid user name"),
        ("passwords '#a'", b"x", "invalid user name"),
        ("passwords ann", b"\n", "1 to 65535 bytes"),
        ("passwords ann hunter2", b"x", "standard input"),
        ("passwords ann --iterations 0", b"x", "iterations"),
        ("-D passwords eve", b"", "has no user 'eve'"),
        ("-D missing/passwords eve", b"", "cannot write"),
    ],
)
def test_failed_passwd_changes_nothing(run, arguments, stdin, cause):
    status, output = run(f"passwd {arguments}", stdin)
    assert status and cause in output
    assert os.listdir() == ["passwords"]
    assert Path("passwords").read_text() == entry("ann") + entry("bob")


def test_concurrent_edits_all_apply():
    write_users(*"abcde")
    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(main, (["passwd", "-D", "passwords", user] for user in "abcd"))) == {0}
    assert list(read_passwords("passwords")) == ["e"]


@pytest.mark.parametrize(
    ("settings", "kind", "text"),
    [
        (PASSWORDS, "fine", "passwords\nconnected clients may publish and subscribe to every topic"),
        (PASSWORDS + 'acl.file = "rules"', "fine", "user 'ann': read 'a/#'"),
        (CALLBACK + 'acl.file = "rules"', "fine", "users that the HTTP callback accepts"),
        (CALLBACK, "fine", "users that the HTTP callback accepts"),
        (TOKENS, "fine", "with a valid token"),
        (TOKENS + CERTIFICATE_NAMES + 'acl.file = "empty"', "warning", "empty has no rules"),
        (PASSWORDS + 'acl.file = "empty"', "warning", "empty has no rules"),
        (PASSWORDS + TOKENS + 'acl.file = "empty"', "warning", "empty has no rules"),
        (TOKENS + CABLE + 'acl.file = "empty"\ncable.anonymous = true', "warning", "empty has no rules"),
        (
            TOKENS + CABLE + 'acl.file = "empty"\ncable.rpc_url = "http://127.0.0.1/"',
            "warning",
            "empty has no rules",
        ),
        (TOKENS + 'acl.file = "empty"\nhooks = ["guests.py:Guests"]', "warning", "empty has no rules"),
        (CALLBACK + 'acl.file = "empty"\nauth.anonymous = "loopback"', "warning", "empty has no rules"),
        (
            f'acl.file = "empty"\n{PASSWORDS}listen = 0\n[[listeners]]\naddress = 0\n{CALLBACK}',
            "warning",
            "empty has no rules",
        ),
        (PASSWORDS + "http.listen = 0", "fine", "but the dashboard and the admin API are closed until"),
        (f'http.listen = 0\nhttp.token = "{"x" * 16}"', "warning", "full access for holders of http.token\n"),
        ('acl.file = "rules"', "warning", "nothing verifies user names"),
        ('listen = "0.0.0.0:0"\nprotocol.anonymous = "everywhere"', "warning", "admits anonymous clients"),
        (PASSWORDS + 'listen = "0.0.0.0:0"', "warning", "passwords without encryption"),
        ('tls.certificate = "server.pem"', "warning", "is not encrypted"),
        ('tls.certificate = "server.pem"', "warning", "server.pem; run chmod"),
        (f'auth.jwt.secret = "{SECRET}"', "warning", "can read the secrets in b.toml"),
        (f'[[listeners]]\naddress = 0\nauth.jwt.secret = "{SECRET}"', "warning", "with a valid token"),
        (BRIDGE, "fine", "bridge up to 127.0.0.1:443, exempt from access rules:\n  sends 'a' as 'a'"),
        (BRIDGE + BRIDGE_LOGIN, "warning", "can read the secrets in b.toml"),
        (BRIDGE + 'certificate = "server.pem"', "warning", "server.pem; run chmod"),
        (BRIDGE.replace("wss://127.0.0.1", "ws://0.0.0.0") + BRIDGE_LOGIN, "warning", "sends its password"),
        (BRIDGE.replace('"a"', '"$aws/#", direction = "in"'), "warning", "protocol.dollar_topics"),
        (CABLE + f'cable.jwt_secret = "{SECRET}"', "warning", "log in through cable.jwt_secret instead"),
        ('cable.redis_url = "redis://:hunter2@127.0.0.1"', "warning", "can read the secrets in b.toml"),
        ('auth.jwt.secret = "hunter2"', "error", "at least 32 bytes"),
        ('auth.http.url = "http://u:hunter2@localhost/"', "error", "without a user name"),
        ('auth.password_file = "missing"', "error", "missing: cannot be read"),
        ("proxy.protocol = true", "error", "proxy.networks"),
        ('proxy.networks = ["10.0.0.1/8"]', "error", "host bits"),
        ('[[listeners]]\naddress = "tls://127.0.0.1"', "error", "tls.certificate must be set"),
        ('[[listeners]]\naddress = 0\npassword_file = "a"', "error", "listeners[0].auth.password_file?"),
    ],
    ids=lambda value: value[:12],
)
def test_check(run, settings, kind, text):
    Path("b.toml").write_text(settings)
    Path("empty").touch()
    Path("guests.py").write_text(GUESTS)
    Path("rules").write_text("user ann\ntopic read a/#\nuser bob\ntopic b\nuser $broadcast\ntopic c\n")
    trustme.CA().issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path("server.pem")
    for name in ("b.toml", "rules", "server.pem"):
        os.chmod(name, 0o644)
    status, output = run("check b.toml")
    assert text in output
    assert (status, "WARNING" in output) == (2 if kind == "error" else 0, kind == "warning")

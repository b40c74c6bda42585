"""`pybroker init`, `backup` and `restore`."""

import asyncio
import io
import os
import re
import shutil
import ssl
import sys
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest

from broker import Broker
from broker.cli.main import main
from broker.config import load
from broker.config.settings_text import format_settings
from tests.auth.support import entry, login


@pytest.fixture
def run(capsys, monkeypatch):
    monkeypatch.setattr("broker.cli.log_format.configure", lambda level, form: None)

    def run(*words, status=0):
        assert main(list(map(str, words))) == status, capsys.readouterr()
        return "".join(capsys.readouterr())

    return run


def contents(folder):
    return {path.name: path.read_bytes() for path in Path(folder).iterdir()}


def test_init_is_private_and_renewable_and_overwrites_nothing(run, tmp_path, monkeypatch, caplog):
    os.remove("passwords")
    password = re.search(
        r"-h mqtt\.example .* -u hub -P (\w+)", run("init", "a", "--host", "MQTT.example", "--user", "hub")
    )[1]
    first = contents("a")
    assert {name for name in first if os.stat(f"a/{name}").st_mode & 0o077} == {"ca.pem", "server.pem"}
    assert "already has ca.pem" in run("init", "a", status=1)
    assert contents("a") == first
    assert "mqtt.example" in run("init", "a", "--renew", "--host", "10.9.8.7")
    assert [name for name, data in contents("a").items() if data != first[name]] == ["server.pem"]
    run("check", "a/broker.toml", "--set", "user=root")
    assert not caplog.text
    context = ssl.create_default_context(cafile="a/ca.pem")
    context.verify_flags |= ssl.VERIFY_X509_STRICT

    async def log_in():
        config = load("a/broker.toml", {}, ["http.listen="], ["tls://127.0.0.1:0"])
        async with Broker(config) as broker:
            return await login(broker, "hub", password, tls=context), await login(broker, tls=context)

    assert asyncio.run(log_in()) == ("hub", 0x87)


def test_init_explains_mistakes(run, monkeypatch):
    assert "without a scheme or a port" in run("init", "a", "--host", "tls://x:1", status=2)
    assert "invalid user name" in run("init", "a", "--user", "a\nb", status=2)
    assert "has no broker.toml" in run("init", "--renew", status=2)
    monkeypatch.delitem(sys.modules, "broker.operations.installation.authority", raising=False)
    monkeypatch.setitem(sys.modules, "cryptography", None)
    assert "pip install '.[auth]'" in run("init", "a", status=2)
    assert not os.path.exists("a")


SCATTERED = """
listen = "127.0.0.1:0"   # mine
hooks = ["{root}/code/audit.py:Audit"]
limits.maximum_queued_bytes = "64MiB"
auth.password_file = "{root}/passwords"
acl.file = "../rules"
[[listeners]]
address = "127.0.0.1:0"
auth.password_file = "{root}/code/passwords"
acl.file = ""
"""
PORTABLE = 'listen = "127.0.0.1:0"   # mine\nstore.path = "data/s.db"\nauth.password_file = "users"\n'


@pytest.mark.parametrize("settings", [SCATTERED, PORTABLE])
def test_backup_of_a_running_broker_runs_without_the_original(run, tmp_path, monkeypatch, settings):
    root = tmp_path / "old"
    files = {
        "etc/broker.toml": settings.format(root=root),
        "etc/users": entry("ann"),
        "etc/data/.keep": "",
        "passwords": entry("ann"),
        "rules": "user ann\ntopic a",
        "code/passwords": entry("eve"),
        "code/audit.py": "from broker import HookBase\nclass Audit(HookBase): pass",
    }
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    os.remove("passwords")
    monkeypatch.setenv("STATE_DIRECTORY", str(root))
    monkeypatch.setattr("sys.path", [*sys.path])
    original = load(root / "etc/broker.toml")

    async def back_up():
        async with Broker(original, store=original.store.path or root / "broker.db") as broker:
            await broker.publish("a", b"kept", qos=1, retain=True)
            await broker.ban(client_id="intruder")
            await asyncio.to_thread(run, "backup", "-c", root / "etc/broker.toml", "b.tar.gz")

    async def use_copy():
        async with Broker("new/broker.toml") as broker:
            assert await login(broker, "ann", "ann-secret") == "ann"
            assert (await broker.get_retained("a")).payload == b"kept"
            assert [ban.value for ban in await broker.list_bans()] == ["intruder"]
            if settings is SCATTERED:
                assert await login(broker, "eve", "eve-secret", listener=1) == "eve"
                assert broker.config.limits == original.limits

    asyncio.run(back_up())
    assert os.stat("b.tar.gz").st_mode & 0o777 == 0o600
    assert "already has" in run("backup", "-c", root / "etc/broker.toml", "b.tar.gz", status=1)
    shutil.rmtree(root)
    run("restore", "b.tar.gz", "new")
    assert "# mine" in Path("new/broker.toml" if settings is PORTABLE else "new/original.toml").read_text()
    asyncio.run(use_copy())
    assert "already has broker.toml" in run("restore", "b.tar.gz", "new", status=1)
    assert not root.exists()


@pytest.mark.parametrize("fault", ["cut", "flipped", "../outside", "/absolute", "link", "text"])
def test_restore_refuses_other_files(run, fault):
    with tarfile.open("b.tgz", "w:gz") as archive:
        for name in ("broker.toml", fault):
            member = tarfile.TarInfo(name)
            member.type = tarfile.SYMTYPE if name == "link" else tarfile.REGTYPE
            archive.addfile(member, io.BytesIO())
    data = Path("b.tgz").read_bytes()
    damaged = {"cut": data[:-9], "flipped": data[:-6] + bytes([data[-6] ^ 1]) + data[-5:], "text": b"text"}
    Path("b.tgz").write_bytes(damaged.get(fault, data))
    assert "not made by `pybroker backup`" in run("restore", "b.tgz", "new", status=1)
    assert sorted(os.listdir()) == ["b.tgz", "passwords"]


def test_written_settings_read_back(tmp_path):
    Path("a.toml").write_text(
        'listen = "127.0.0.1:1883"\nqueues.in_flight = 100\nauth.jwt.secret = "' + "\\u00e4\\\\" * 20 + '"\n'
        '[[listeners]]\naddress = 1\nauth.jwt.secret = ""\n[[listeners]]\naddress = 2\n'
        '[[bridges]]\nname = "b"\naddress = "tcp://h"\nuser_name = "u"\npassword = "p"\n'
        'topics = [{filter = "a", qos = 1}, {filter = "b"}]\n'
    )
    config = load("a.toml", {})
    for each in (config, replace(config, listen=())):
        Path("b.toml").write_text(format_settings(each))
        assert load("b.toml", {}) == each


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_backup_with_utf_16_files_is_restored_as_utf_8(run, encoding):
    texts = {"broker.toml": PORTABLE + 'acl.file = "rules"', "users": entry("Zoë"), "rules": "topic Küche"}
    with tarfile.open("old.tar.gz", "w:gz") as archive:
        for name, text in (texts | {"names.csv": "Zoë"}).items():
            member = tarfile.TarInfo(name)
            member.size = len(text.encode(encoding))
            archive.addfile(member, io.BytesIO(text.encode(encoding)))
    run("restore", "old.tar.gz", "new")
    assert {name: Path("new", name).read_text("utf-8") for name in texts} == texts
    assert Path("new/names.csv").read_bytes() == "Zoë".encode(encoding)
    run("check", "new/broker.toml")

"""Every file that an operator writes is UTF-8, and one message names a file that is not."""

from pathlib import Path

import pytest

from broker.cli.main import main
from tests.auth.support import entry

SETTINGS = "listen = '127.0.0.1:0'\nstore.path = ':memory:'\n"
FILES = {
    "settings": (None, SETTINGS),
    "mosquitto.conf": (None, "listener 1884 127.0.0.1\nallow_anonymous true\n"),
    "passwords": ("auth.password_file", entry("Zoë")),
    "rules": ("acl.file", "pattern readwrite Küche/%c\n"),
    "security.json": ("dynamic_security.file", '{"clients": [],\n"roles": []}\n'),
}


def check(name, encoding, newline, capsys):
    key, text = FILES[name]
    Path(name).write_text(text, encoding, newline=newline)
    if key:
        Path("broker.toml").write_text(f"{SETTINGS}{key} = '{name}'")
    return main(["check", "broker.toml" if key else name]), "".join(capsys.readouterr())


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("broker.cli.log_format.configure", lambda level, form: None)


@pytest.mark.parametrize("name", FILES)
def test_byte_order_mark_and_crlf_change_nothing(name, capsys):
    clean = check(name, "utf-8", "\n", capsys)
    assert clean[0] == 0
    assert check(name, "utf-8-sig", "\r\n", capsys) == clean


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("name", FILES)
def test_wide_encoding_is_named(name, encoding, capsys):
    status, output = check(name, encoding, "\r\n", capsys)
    assert status == 2
    assert f"{name}: line 1 is not UTF-8" in output and "save the file as UTF-8" in output

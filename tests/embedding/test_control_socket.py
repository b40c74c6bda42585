"""`pybroker ctl` reaches an embedded broker that has a store."""

import os
import stat
import subprocess
import sys

import pytest

from broker import BackgroundBroker
from tests.support.process import ROOT
from tests.support.waiting import wait_until


@pytest.mark.parametrize("flags", [[], ["-c", "store.toml"], ["--url", "unix:app.db-ctl"]])
def test_advice_about_a_dead_letter_works(flags, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "store.toml").write_text('store.path = "app.db"')
    broker = BackgroundBroker(port=0, store="app.db")

    @broker.on("readings")
    def save(reading: dict): ...

    with broker:
        broker.publish("readings", "junk")
        wait_until(lambda: "use `pybroker ctl dead save`" in caplog.text)
        assert "$share/" not in caplog.text
        assert stat.S_IMODE(os.stat("app.db-ctl").st_mode) == 0o600
        command = [sys.executable, "-m", "broker", "ctl", "dead", "save", *flags]
        environment = os.environ | {"PYTHONPATH": str(ROOT), "STATE_DIRECTORY": str(tmp_path / "state")}
        assert "expected JSON" in subprocess.check_output(command, env=environment, text=True)
    assert not os.path.exists("app.db-ctl")


def test_the_program_in_this_folder_comes_before_the_default_broker(tmp_path, monkeypatch):
    (tmp_path / "state").mkdir()
    monkeypatch.chdir(tmp_path / "state")
    with BackgroundBroker(port=0, store=tmp_path / "state/broker.db") as default:
        monkeypatch.chdir(tmp_path)
        with BackgroundBroker(port=0, store="app.db") as program:
            default.publish("of/default", "x", retain=True)
            program.publish("of/program", "x", retain=True)
            command = [sys.executable, "-m", "broker", "ctl", "retained"]
            environment = os.environ | {"PYTHONPATH": str(ROOT), "STATE_DIRECTORY": str(tmp_path / "state")}
            assert "of/program" in subprocess.check_output(command, env=environment, text=True)

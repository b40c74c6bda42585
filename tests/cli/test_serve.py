"""Hooks, signals and output encoding of the daemon as a separate process."""

import json
import re
import signal
import stat

import pytest
from paho.mqtt import MQTTException, publish

from tests.support.process import ROOT, daemon


@pytest.mark.parametrize("flags", [("--hook", "auth:Login"), ("--set", "hooks=FOLDER/auth.py:Login")])
def test_documented_hook_authenticates_before_and_after_sighup(tmp_path, flags):
    manual = (ROOT / "docs" / "reference/configuration.md").read_text()
    (tmp_path / "auth.py").write_text(re.search(r"```python\n(.*?)```", manual, re.DOTALL)[1])
    (tmp_path / "b.toml").write_text("listen = 0")
    flags = [flag.replace("FOLDER", str(tmp_path)) for flag in ("-c", "FOLDER/b.toml", *flags)]
    with daemon(*flags, MQTT_PASSWORD="secret", PYBROKER_STORE_PATH=f"{tmp_path}/state/b.db") as pybroker:
        target = {"hostname": "127.0.0.1", "port": pybroker.port(), "qos": 1}
        for _ in range(2):
            publish.single("a", auth={"username": "u", "password": "secret"}, **target)
            with pytest.raises(MQTTException, match="Not authorized"):
                publish.single("a", auth={"username": "u", "password": "wrong"}, **target)
            pybroker.process.send_signal(signal.SIGHUP)
            pybroker.until(pybroker.err, "reloaded")
        pybroker.process.terminate()
        assert pybroker.end()[0] == 0
    assert stat.S_IMODE((tmp_path / "state").stat().st_mode) == 0o700


def test_ascii_output_and_json_warnings():
    flags = ("check", "--set", "message_log.topics=Zoë", "--log-format", "json")
    with daemon(*flags, PYTHONIOENCODING="ascii", PYBROKER_VERSION="1", PYBROKER_LISTEN="") as pybroker:
        status, output, errors = pybroker.end()
    assert status == 0
    assert r'["Zo\xeb"]' in output
    assert json.loads(errors)["message"] == "ignoring unknown variable PYBROKER_VERSION"

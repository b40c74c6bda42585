"""Hooks, signals and output encoding of the daemon as a separate process."""

import json
import os
import re
import signal
import stat
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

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


def test_restart_keeps_the_control_socket_while_the_old_process_lingers(tmp_path):
    (tmp_path / "slow.py").write_text(
        "import atexit, time, broker\n"
        "class Slow(broker.HookBase): pass\n"
        "atexit.register(lambda: print('lingering', flush=True) or time.sleep(300))\n"
    )
    (tmp_path / "b.toml").write_text('listen = 0\nstore.path = ":memory:"\nhooks = ["slow.py:Slow"]')
    with tempfile.TemporaryDirectory() as state:  # the path of a socket must be short
        start = partial(daemon, "-c", "b.toml", cwd=tmp_path, STATE_DIRECTORY=state)
        with start() as old:
            old.port()
            old.process.terminate()
            old.until(old.out, "lingering")
            with start() as new:
                new.port()
                assert [each.name for each in Path(state).glob("ctl*")] == ["ctl"]


@pytest.mark.parametrize(
    ("statement", "cause"),
    [
        (
            "open('/no/visits.log')",
            "FileNotFoundError: [Errno 2] No such file or directory: '/no/visits.log'",
        ),
        (
            "raise PermissionError(13, 'Permission denied', 'a')",
            "PermissionError: [Errno 13] Permission denied: 'a'",
        ),
        ("raise TimeoutError", "TimeoutError"),
    ],
)
def test_failed_init_names_its_hook_and_its_file(tmp_path, statement, cause):
    source = (
        f"from broker import HookBase\nclass Visits(HookBase):\n async def init(self, broker): {statement}"
    )
    (tmp_path / "visits.py").write_text(source)
    with daemon("-p", "0", "--hook", f"{tmp_path}/visits.py:Visits") as pybroker:
        status, _, errors = pybroker.end()
    assert (status, errors.splitlines()[-1]) == (1, f"pybroker: hook Visits failed in init: {cause}")


CHILD_NAME = """
import subprocess, sys
from broker import HookBase

class Parent(HookBase):
    async def init(self, broker):
        subprocess.run([sys.executable, "-c", "print(open('/proc/self/comm').read())"])
        print(open("/proc/self/comm").read(), flush=True)
"""


def test_children_of_a_moved_service_are_not_named_mosquitto(tmp_path):
    """Otherwise `pkill -HUP mosquitto` would end them."""
    (tmp_path / "parent.py").write_text(CHILD_NAME)
    for link, target in (("bin/python3", sys.executable), ("sbin/mosquitto", "../bin/python3")):
        (tmp_path / link).parent.mkdir()
        (tmp_path / link).symlink_to(target)
    command = [
        tmp_path / "sbin/mosquitto",
        "-m",
        "broker",
        "-p",
        "0",
        "--hook",
        f"{tmp_path}/parent.py:Parent",
    ]
    environ = os.environ | {"PYBROKER_STORE_PATH": ":memory:"}
    with subprocess.Popen(command, cwd=ROOT, env=environ, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert "".join(process.stdout.readline() for _ in range(3)).split() == ["python3", "mosquitto"]
        finally:
            process.terminate()


SLOW_SEARCH = """
import broker, sys, threading

class Search(broker.HookBase):
    '''Stands for a large ACL file. Its search for mistakes lasts until a client has published.'''

    published = threading.Semaphore(0)

    def on_publish(self, client, packet):
        self.published.release()

    def access_warnings(self, users):
        print("searching", file=sys.stderr, flush=True)
        return [f"served meanwhile: {self.published.acquire(timeout=20)}"]
"""


def test_clients_are_served_during_the_search_for_mistakes(tmp_path):
    (tmp_path / "search.py").write_text(SLOW_SEARCH)
    settings = 'listen = 0\nstore.path = ":memory:"\nhooks = ["search.py:Search"]\n'
    (tmp_path / "b.toml").write_text(settings)
    with daemon("-c", str(tmp_path / "b.toml")) as pybroker:
        port = pybroker.port()
        for is_reload in (False, True):
            if is_reload:
                (tmp_path / "b.toml").write_text(settings + 'log.level = "debug"')
                pybroker.process.send_signal(signal.SIGHUP)
            pybroker.until(pybroker.err, "searching")
            publish.single("a", hostname="127.0.0.1", port=port, qos=1)
            assert pybroker.until(pybroker.err, r"served meanwhile: (\w+)")[1] == "True"


def test_stop_right_after_the_start_still_logs_the_warnings(tmp_path):
    (tmp_path / "acl").write_text("".join(f"user {n}\ntopic a/{n}\n" for n in range(5000)) + "topic a/*\n")
    with daemon("--listen", "0", "--set", f"acl.file={tmp_path / 'acl'}") as pybroker:
        pybroker.port()
        pybroker.process.terminate()
        status, _, errors = pybroker.end()
    assert status == 0
    assert "line 10001: '*' in 'a/*' is taken literally" in errors
    assert "Traceback" not in errors

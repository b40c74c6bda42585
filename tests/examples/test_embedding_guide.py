"""Run each program of docs/embedding.md, and stop the serving examples with Ctrl-C."""

import contextlib
import http.client
import re
import signal
import socket
import time

import pytest
from paho.mqtt import publish, subscribe

from tests.platforms.pythons import NATIVE, ROOT

GUIDE = (ROOT / "docs" / "embedding.md").read_text()
SCRIPT, ASYNCIO, THREAD, FASTAPI, CLOCK = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


@contextlib.contextmanager
def serving(program, port, folder):
    """Run *program* until it listens on *port*. Afterwards, Ctrl-C must stop it quietly."""
    with contextlib.chdir(folder), NATIVE.start("-c", program) as process:
        while True:
            assert process.poll() is None, process.stderr.read()
            with contextlib.suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
                break
            time.sleep(0.05)
        yield
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate()
        assert process.returncode == 0 and "Traceback" not in errors, errors


@pytest.mark.parametrize(
    ("program", "last_line"),
    [(ASYNCIO, "house/kitchen/temperature 21.5"), (THREAD, "resize"), (CLOCK, "retained: []")],
    ids=["asyncio", "thread", "clock"],
)
def test_output(program, last_line):
    assert NATIVE.run("-c", program).splitlines()[-1] == last_line


@pytest.mark.parametrize("example", [None, "durable.py", "auth_and_acl.py"])
def test_serves_until_ctrl_c(example, tmp_path):
    program = (ROOT / "examples" / example).read_text() if example else SCRIPT
    port = free_port()
    with serving(program.replace("1883", str(port)), port, tmp_path):
        login = {"username": "ada", "password": "lovelace"}
        publish.single("users/ada/a", qos=1, hostname="127.0.0.1", port=port, auth=login)


def test_fastapi_route_publishes(tmp_path):
    mqtt_port, http_port = free_port(), free_port()
    program = FASTAPI.replace(":1883", f":{mqtt_port}").replace("=8000", f"={http_port}")
    with serving(program, http_port, tmp_path):
        for topic, status in (("house/lamp", 204), ("house/+", 400)):
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", http_port)) as connection:
                connection.request("PUT", f"/topics/{topic}", b"on")
                assert connection.getresponse().status == status
        assert subscribe.simple("house/lamp", hostname="127.0.0.1", port=mqtt_port).payload == b"on"

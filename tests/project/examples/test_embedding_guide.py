"""Run each program of docs/python/embedding.md and its rules, a host's recipe under its usual command."""

import contextlib
import http.client
import os
import re
import signal
import socket
import subprocess
import sys
import time
from functools import partial

import nbformat
import paho.mqtt.client as paho
import pytest
from paho.mqtt import MQTTException, publish, subscribe
from paho.mqtt.enums import CallbackAPIVersion

import _pybroker
from tests.auth.test_default_proxies import proxy
from tests.project.manual import blocks_under
from tests.support.ports import free_port
from tests.system.platforms.pythons import NATIVE, ROOT

GUIDE = ROOT / "docs/python/embedding.md"
RULES = ROOT / "docs/reference/embedding-rules.md"
APPLICATION, SCRIPT = blocks_under(GUIDE, "Run the broker in a script", "python")
[ASYNCIO] = blocks_under(GUIDE, "Publish and subscribe with asyncio", "python")
[BLOCKING] = blocks_under(GUIDE, "Run the broker in a background thread", "python")
[FLASK] = blocks_under(GUIDE, "Use Flask or Django", "python")
NOTEBOOK = blocks_under(GUIDE, "Use a Jupyter notebook or Streamlit", "python")
[FASTAPI] = blocks_under(GUIDE, "Use FastAPI or another ASGI framework", "python")
[MANAGEMENT] = blocks_under(GUIDE, "Manage clients and retained messages", "python")
[LOOP_FACTORY] = blocks_under(RULES, "The event loop", "python")
[STREAMS] = blocks_under(RULES, "Serial ports, tunnels and other streams", "python")
[CLOCK] = blocks_under(RULES, "A clock for tests", "python")
ENVIRONMENT = os.environ | NATIVE.environ

FROZEN = """
import urllib.request
from broker import BackgroundBroker, Config, Http

with BackgroundBroker(Config(http=Http(listen="127.0.0.1:0")), listen="0") as broker:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    print(opener.open(broker.broker.http_address).status)
"""


def wait_for_port(port, process, read_log):
    while True:
        assert process.poll() is None, read_log()
        with contextlib.suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(0.05)


@contextlib.contextmanager
def serving(program, port, folder):
    """Run *program* until it listens on *port*. Afterwards, Ctrl-C must stop it quietly."""
    with contextlib.chdir(folder), NATIVE.start("-c", program) as process:
        wait_for_port(port, process, process.stderr.read)
        yield process
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate()
        assert process.returncode == 0 and "Traceback" not in errors, errors


@pytest.mark.parametrize(
    ("program", "last_line"),
    [
        (ASYNCIO, "house/kitchen/temperature 21.5"),
        (BLOCKING, "resize"),
        (MANAGEMENT, "deleted old/lamp"),
        (CLOCK, "retained: []"),
        (LOOP_FACTORY, "started"),
    ],
    ids=["asyncio", "blocking", "management", "clock", "loop_factory"],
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


def test_application(tmp_path):
    port = free_port()
    with serving(APPLICATION.replace("1883", str(port)), port, tmp_path) as process:
        login = {"username": "pump-7", "password": "secret"}
        publish.single("acme/pump-7/reading", '{"celsius": 21.5}', 1, port=port, auth=login)
        assert process.stdout.readline() == "acme pump-7 21.5\n"


def put(port, topic, session=None, token=None):
    headers = {"Cookie": f"session={session}"} if session else {}
    if token is not None:
        headers["Authorization"] = f"Bearer {token}"
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("PUT", f"/topics/{topic}", b"on", headers)
        return connection.getresponse().status


@contextlib.contextmanager
def web_server(command, folder):
    """Run a host's own command with a free port in place of {port}. Then stop it as Ctrl-C would."""
    port = free_port()
    arguments = [sys.executable, *command.format(port=port).split()]
    log = folder / "log.txt"
    with (
        log.open("w") as output,
        subprocess.Popen(
            arguments, cwd=folder, env=ENVIRONMENT, stdout=output, stderr=output, start_new_session=True
        ) as process,
    ):
        try:
            wait_for_port(port, process, log.read_text)
            yield port
            os.killpg(process.pid, signal.SIGINT)
            process.wait(60)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            print(log.read_text())


def save(program, path, mqtt_port):
    path.write_text(program.replace("1883", str(mqtt_port)))


def retained(mqtt_port, auth=None):
    return subscribe.simple("house/lamp", hostname="127.0.0.1", port=mqtt_port, auth=auth).payload


@pytest.mark.parametrize(
    "command",
    [
        "-m flask run --debug --port {port}",
        pytest.param("-m flask run --port {port}", marks=pytest.mark.full),
        pytest.param("-m gunicorn --threads 8 -b 127.0.0.1:{port} app:app", marks=pytest.mark.full),
    ],
)
def test_flask(command, tmp_path, monkeypatch):
    monkeypatch.setitem(ENVIRONMENT, "API_TOKEN", "secret")
    mqtt_port = free_port()
    save(FLASK, tmp_path / "app.py", mqtt_port)
    with web_server(command, tmp_path) as port:
        for token in (None, "", "wrong", "sécret"):
            assert put(port, "house/lamp", token=token) == 401
        assert put(port, "house/lamp", token="secret") == 204
        assert retained(mqtt_port) == b"on"


def test_preloaded_flask_names_the_other_process(tmp_path, monkeypatch):
    monkeypatch.setitem(ENVIRONMENT, "API_TOKEN", "secret")
    save(FLASK, tmp_path / "app.py", free_port())
    with web_server("-m gunicorn --preload -b 127.0.0.1:{port} app:app", tmp_path) as port:
        assert put(port, "house/lamp", token="secret") == 500
    assert "BrokerError: the broker runs in another process" in (tmp_path / "log.txt").read_text()


def test_jupyter(tmp_path):
    mqtt_port = str(free_port())
    cells = [*(each.replace("1883", mqtt_port) for each in NOTEBOOK), "assert message.payload == b'21.5'"]
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(each) for each in cells])
    nbformat.write(notebook, tmp_path / "lab.ipynb")
    command = [sys.executable, "-c", "from nbclient.cli import main; main()", "--timeout=120", "lab.ipynb"]
    subprocess.run(command, cwd=tmp_path, env=ENVIRONMENT | {"HOME": str(tmp_path)}, check=True, timeout=240)


def over_websocket(port, path, session, topic_filter="users/ann/#", **headers):
    client = paho.Client(CallbackAPIVersion.VERSION2, transport="websockets")
    client.ws_set_options(path, {"Cookie": f"session={session}", **headers})
    client.username_pw_set("pump-7")  # a page can claim any name
    events = []
    client.on_connect = lambda _, __, ___, reason, ____: events.append(reason.value)
    client.on_message = lambda _, __, message: events.append(message.payload)
    client.connect("127.0.0.1", port)
    client.subscribe(topic_filter)
    while len(events) < 2 and client.loop() == 0:
        pass
    client.disconnect()
    return events


def test_fastapi(tmp_path):
    mqtt_port = free_port()
    save(FASTAPI, tmp_path / "app.py", mqtt_port)
    with web_server("-m uvicorn app:app --reload --port {port}", tmp_path) as port:
        topics = ("users/ann/lamp", "house/lamp", "users/anna/lamp", "users/ann/+")
        assert [put(port, topic, "example-session") for topic in topics] == [204, 403, 403, 400]
        assert [put(port, "users/ann/door", session) for session in (None, "guessed")] == [401, 401]
        for path in ("/mqtt", "/mqtt/"):
            assert over_websocket(port, path, "example-session") == [0, b"on"]
        assert over_websocket(port, "/mqtt", "guessed") == [0x87]
        for address in ({"port": mqtt_port}, {"port": port, "transport": "websockets"}):
            send = partial(publish.single, qos=1, retain=True, hostname="127.0.0.1", **address)
            send("devices/pump-7/state", str(address), auth={"username": "pump-7", "password": "secret"})
            for user_name, password in [("pump-7", "wrong"), ("pump-7", None), ("ann", ""), ("eve", None)]:
                with pytest.raises(MQTTException, match="Not authorized"):
                    send("devices/pump-7/state", "forged", auth={"username": user_name, "password": password})
            assert over_websocket(port, "/mqtt", "example-session", "devices/#") == [0, str(address).encode()]
    assert "Traceback" not in (tmp_path / "log.txt").read_text()


def test_fastapi_behind_the_nginx_of_the_manual(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    [block] = blocks_under(ROOT / "docs/operations/transports.md", "Use nginx with X-Forwarded-For", "nginx")
    options = re.search(r"proxy_pass .*?;(.*?)}", block, re.DOTALL)[1]
    save(FASTAPI, tmp_path / "app.py", free_port())
    with (
        web_server("-m uvicorn app:app --port {port}", tmp_path) as upstream,
        proxy("nginx", upstream, options) as port,
    ):
        assert [put(port, "users/ann/door", session) for session in (None, "example-session")] == [401, 204]
        page = {"Host": "example.com", "Origin": "https://example.com"}
        assert over_websocket(port, "/mqtt", "example-session", **page) == [0, b"on"]
        with pytest.raises(paho.WebsocketConnectionError):
            over_websocket(port, "/mqtt", "example-session", **page | {"Origin": "https://example.org"})


@pytest.mark.full
@pytest.mark.timeout(1200)
@pytest.mark.long
def test_pyinstaller_bundles_the_dashboard(tmp_path):
    (tmp_path / "app.py").write_text(FROZEN)
    hooks = _pybroker.pyinstaller_hook_folders()[0]  # an installed package names it in an entry point
    # Optional imports in the extras' libraries would otherwise bring in most of the test environment.
    unused = ["django", "IPython", "numpy", "pydantic", "pytest", "rich", "setuptools"]
    command = [
        sys.executable,
        "-m",
        "PyInstaller",
        *(f"--exclude-module={name}" for name in unused),
        "--additional-hooks-dir",
        hooks,
        "--paths",
        ROOT,
        "app.py",
    ]
    subprocess.run(command, cwd=tmp_path, check=True)
    assert subprocess.check_output([tmp_path / "dist/app/app"], text=True) == "200\n"


def test_streams(tmp_path):
    port = free_port()
    program = STREAMS.replace("1884", str(port)).replace("await broker.serve()", "print(server.is_serving())")
    assert (
        subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=ENVIRONMENT) == b"True\n"
    )

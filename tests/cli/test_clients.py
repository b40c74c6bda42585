"""`pybroker pub` and `pybroker sub`, against pybroker and mosquitto, and beside mosquitto's clients."""

import os
import pty
import shlex
import signal
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager

import pytest
import trustme

from broker.cli.main import main
from tests.operations.mosquitto.support import WAIT, Wire
from tests.support.mosquitto import stop_mosquitto
from tests.support.ports import free_port
from tests.support.process import ROOT, daemon
from tests.support.tools import require_tool

PYBROKER = (sys.executable, "-m", "broker")


@pytest.fixture(scope="module", params=["pybroker", "mosquitto"])
def server(request, tmp_path_factory):
    """Yield the plain port, the TLS port and the authority of a broker whose user ann may use `ann/#`."""
    folder = tmp_path_factory.mktemp(request.param)
    authority = trustme.CA()
    authority.cert_pem.write_to_path(folder / "ca.pem")
    authority.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(folder / "server.pem")
    (folder / "acl").write_text("topic readwrite open/#\nuser ann\ntopic readwrite ann/#\n")
    passwd = require_tool("mosquitto_passwd", install="mosquitto")
    subprocess.run([passwd, "-b", "-c", folder / "passwords", "ann", "-right"], check=True)
    plain, secure = free_port(), free_port()
    if request.param == "pybroker":
        (folder / "broker.toml").write_text(
            f'listen = ["127.0.0.1:{plain}", "tls://127.0.0.1:{secure}"]\nstore.path = ":memory:"\n'
            'auth = { password_file = "passwords", anonymous = "loopback" }\nacl.file = "acl"\n'
            'tls = { certificate = "server.pem", key = "server.pem" }\n'
        )
        with daemon("-c", str(folder / "broker.toml")) as broker:
            broker.port()
            yield plain, secure, folder / "ca.pem"
        return
    (folder / "mosquitto.conf").write_text(
        "user root\nallow_anonymous true\npassword_file passwords\nacl_file acl\n"
        f"listener {plain} 127.0.0.1\nlistener {secure} 127.0.0.1\ncertfile server.pem\nkeyfile server.pem\n"
    )
    command = [require_tool("mosquitto"), "-c", "mosquitto.conf"]
    with subprocess.Popen(command, cwd=folder, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert any("running" in line for line in process.stderr)
            yield plain, secure, folder / "ca.pem"
        finally:
            stop_mosquitto(process)


@pytest.fixture
def run(capfdbinary, monkeypatch):
    """Run a command line in this process; return its status, output and errors."""
    monkeypatch.delenv("MQTT_PASSWORD", raising=False)

    def run(line, port=None):
        try:
            status = main([*shlex.split(line), *(["-p", str(port)] if port else [])])
        except SystemExit as stop:
            status = stop.code
        out, err = capfdbinary.readouterr()
        return status, out, err.decode()

    return run


@contextmanager
def started(line, port, **options):
    command = [*PYBROKER, *shlex.split(line), "-p", str(port)]
    with subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def test_flags_mean_what_they_mean_to_mosquitto(server, run):
    steps = [
        ("pub -t open/{0}/a -m 'hé llo' -r -q 1", ""),
        ("sub -t 'open/{0}/#' -v -C 1", "open/{0}/a hé llo\n"),
        ("sub -h 127.0.0.1 -t open/none -t open/{0}/a -C 1", "hé llo\n"),
        ("pub -t open/{0}/a -m '' -r -q 1", ""),
        ("sub -t 'open/{0}/#' -q 2 -c -i {0} -E", ""),
        ("pub -t open/{0}/b -m -x -q 2", ""),
        ("pub -t open/{0}/c -m '' -q 2 -i other -c", ""),
        ("sub -t 'open/{0}/#' -q 2 -c -i {0} -v -C 2", "open/{0}/b -x\nopen/{0}/c (null)\n"),
        ("pub -t open/{0}/d -m '' -q 1", ""),
        ("pub -t open/{0}/e -m last -q 1", ""),
        ("sub -t 'open/{0}/#' -q 2 -c -i {0} -C 2", "last\n"),
        ("pub -u ann -P -right -t ann/{0} -m own -r -q 1", ""),
        ("sub -u ann -P -right -t ann/{0} -C 1", "own\n"),
    ]
    require_tool("mosquitto_pub", install="mosquitto-clients")
    for line, expected in steps:
        assert run(line.format("ours"), server[0]) == (0, expected.format("ours").encode(), "")
        command = shlex.split(f"mosquitto_{line.format('theirs')} -p {server[0]}")
        assert subprocess.check_output(command, timeout=WAIT) == expected.format("theirs").encode()


def test_session_keeps_the_messages_that_were_not_printed(server, run):
    session = "sub -t open/jobs -q 1 -c -i worker"
    run(f"{session} -E", server[0])
    payloads = [b"%d" % number * 900_000 for number in range(8)]  # more than a connection buffers
    with Wire(server[0]) as publisher:
        for payload in payloads:
            publisher.publish("open/jobs", payload)
    assert run(f"{session} -E", server[0]) == (0, b"", "")
    assert run("pub -t open/other -m x -c -i worker", server[0]) == (0, b"", "")
    assert run(f"{session} -C 1", server[0])[1].split() == payloads[:1]
    assert run(f"{session} -C 7", server[0])[1].split() == payloads[1:]


def test_tls_and_password_from_the_variable(server, run, monkeypatch):
    _, port, authority = server
    monkeypatch.setenv("MQTT_PASSWORD", "-right")
    assert run(f"pub --cafile {authority} -u ann -t ann/tls -m safe -r", port) == (0, b"", "")
    assert run(f"sub --cafile {authority} --host localhost -u ann -t ann/tls -C 1", port)[1] == b"safe\n"
    assert "refused" in run(f"pub --cafile {authority} -u ann -P wrong -t ann/tls -m x", port)[2]
    assert "certificate" in run(f"pub --cafile {authority} -h 127.0.0.1 -t open/a -m x", port)[2]


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("pub -t ann/a -m x", "refused the message: Not authorized"),
        ("pub -t ann/a -m x -q 2", "refused the message: Not authorized"),
        ("pub -t ann/a -m x -u ann -P wrong", "refused the connection"),
        ("sub -t ann/a -u ann", "refused the connection"),
    ],
)
def test_refusal_is_one_line(server, run, line, error):
    status, out, err = run(line, server[0])
    assert (status, out) == (1, b"") and error in err and err.count("\n") == 1


def test_limits_of_the_server(run):
    limits = ("limits.maximum_qos=0", "limits.retain_available=false", "limits.maximum_packet_size=200")
    with daemon("-p", "0", *(f"--set={each}" for each in limits), PYBROKER_STORE_PATH=":memory:") as broker:
        port = broker.port()
        assert run("pub -t a -m x", port) == (0, b"", "")
        for line, error in [
            ("pub -t a -m x -q 1", "QoS"),
            ("pub -t a -m x -r", "Retain"),
            (f"pub -t a -m {'x' * 200}", "accepts only 200"),
        ]:
            status, _, err = run(line, port)
            assert status == 1 and error in err and err.count("\n") == 1


@pytest.mark.parametrize(
    ("line", "status", "error"),
    [
        ("pub -t a -m x", 1, "cannot connect to localhost:"),
        ("pub -m x", 2, "-t"),
        ("pub -t 'a/#' -m x", 2, "wildcard"),
        ("pub -t a -m x -q 3", 2, "-q"),
        ("pub -t a -m x -P secret", 2, "-P needs -u"),
        ("pub -t a -m x --cafile missing", 2, "cannot load"),
        ("pub -t a -m x -h ''", 2, "-h"),
        ("pub -t a -m x -h a..b", 1, "cannot connect"),
        ("pub -t a -m x -p 65536", 2, "port"),
        ("sub -t 'a/#/b'", 2, "#"),
        ("sub -t a -c", 2, "-c needs -i"),
        ("sub -t a -C 0", 2, "-C"),
    ],
)
def test_mistake_is_one_line(run, line, status, error):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        result, _, err = run(line, unused.getsockname()[1])
    assert result == status and error in err and err.count("\n") == 1


@pytest.mark.parametrize("refusal", [b"\x20\x02\x00\x01", b"", None])
def test_server_without_mqtt_5_that_refuses_a_filter(run, monkeypatch, refusal):
    if refusal is None:  # the server stays silent
        monkeypatch.setattr("broker.cli.mqtt_client.MQTT_5_TIMEOUT_SECONDS", 0.5)

    def serve():
        for _ in range(2):
            with listener.accept()[0] as sock:
                if b"MQTT\x04" not in sock.recv(1000):
                    sock.recv(1) if refusal is None else sock.sendall(refusal)
                    continue
                sock.sendall(b"\x20\x02\x00\x00")
                sock.sendall(b"\x90\x04" + sock.recv(1000)[2:4] + b"\x00\x80")
                sock.recv(1000)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        status, _, err = run("sub -t a -t b", listener.getsockname()[1])
    assert status == 1 and "refused the subscription to 'b'" in err
    assert ("using MQTT 3.1.1" in err) == (refusal is None)


def test_standard_input_reaches_a_pipe_unchanged_and_a_terminal_escaped(server, run):
    payload = "é\x1b[2J\x9b\r\a\n".encode() + b"\xff"
    for data, status in ((payload, 0), (b"", 2)):  # a command that failed must not delete the message
        with started("pub -t open/raw -r", server[0], stdin=subprocess.PIPE) as process:
            process.communicate(data, WAIT)
            assert process.returncode == status
    assert run("sub -t open/raw -C 1", server[0])[1] == payload + b"\n"
    screen, terminal = pty.openpty()
    with open(screen, "rb") as reader, open(terminal, "wb") as writer:
        with started(
            "sub -t open/raw", server[0], stdout=writer, env=os.environ | {"PYTHONUTF8": "1"}
        ) as process:
            assert reader.readline().decode() == "é\\u001b[2J\\u009b\\u000d\\u0007\r\n"
            assert reader.readline() == b"\\xff\r\n"
            process.send_signal(signal.SIGINT)
            assert process.communicate(timeout=WAIT)[1] == b""
        with started("pub -t open/raw", server[0], stdin=writer) as process:
            assert b"-m" in process.communicate(timeout=WAIT)[1]


def test_sub_ends_with_its_connection(server, run):
    run("pub -t open/ready -m yes -r", server[0])
    with started("sub -t open/ready -i twin", server[0], stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"yes\n"
        run("pub -t open/other -m x -i twin", server[0])
        assert process.wait(WAIT) == 1 and process.stderr.read().count(b"\n") == 1


def test_daemon_does_not_import_the_clients():
    program = "import sys, broker.cli.main as cli; cli.parse_arguments([]); print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True).split()
    assert "broker.cli.serve" in modules
    assert not {"broker.cli.pub", "broker.cli.sub", "broker.outgoing.mqtt"}.intersection(modules)

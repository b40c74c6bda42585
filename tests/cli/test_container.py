"""What the image asks of the daemon: a default address, a first login and a health check."""

import os
import signal
import socket
import subprocess
import sys

import pytest

from broker.cli.main import main
from tests.operations.mosquitto.support import Wire
from tests.support.process import FREE, ROOT, WAIT, daemon


@pytest.mark.parametrize(
    ("variable", "file", "address"),
    [
        ("", "", "tcp://127.0.0.2:0"),
        ("ws://127.0.0.1:0", "", "ws://127.0.0.1:0"),
        ("", 'listen = ["tcp://127.0.0.1:1883"]', "tcp://127.0.0.1:1883"),
        ("", '[[listeners]]\naddress = "ws://127.0.0.1:0"', "ws://127.0.0.1:0"),
    ],
)
def test_default_address_applies_only_without_another(tmp_path, monkeypatch, capsys, variable, file, address):
    (tmp_path / "broker.toml").write_text(file)
    monkeypatch.setenv("PYBROKER_DEFAULT_LISTEN", "tcp://127.0.0.2:0")
    monkeypatch.setenv("PYBROKER_LISTEN", variable)
    assert main(["check", str(tmp_path / "broker.toml"), "--set", "store.path=:memory:"]) == 0
    out, err = capsys.readouterr()
    assert [line.split()[3] for line in out.splitlines() if line.startswith("would listen")] == [address]
    assert "unknown variable" not in err


def test_first_login_is_created_once(tmp_path):
    def admits(port, password):
        with Wire(port, user_name="ann", password=password) as client:
            return client.connack.reason_code == 0

    (tmp_path / "secret").write_text("first wörd\r\n")
    common = {"STATE_DIRECTORY": str(tmp_path / "data"), "PYBROKER_LOGIN_USER": "ann"}
    with daemon(*FREE, **common, PYBROKER_LOGIN_PASSWORD_FILE=str(tmp_path / "secret")) as run:
        assert admits(run.port(), "first wörd".encode())
    with daemon(*FREE, **common, PYBROKER_LOGIN_PASSWORD="second") as run:
        run.until(run.err, "its password are ignored")
        port = run.port()
        assert admits(port, "first wörd".encode()) and not admits(port, b"second")
    assert "first w" not in (tmp_path / "data" / "passwords").read_text()
    assert main(["passwd", "--delete", str(tmp_path / "data" / "passwords"), "ann"]) == 0
    with daemon(*FREE, **common, PYBROKER_LOGIN_PASSWORD="second") as run:
        assert not admits(run.port(), b"second")


@pytest.mark.parametrize(
    ("variables", "error"),
    [
        ({"PASSWORD": "x"}, "PYBROKER_LOGIN_USER is not"),
        ({"USER": "ann", "PASSWORD": ""}, "needs a password"),
        ({"USER": "a:b", "PASSWORD": "x"}, "invalid user name"),
        ({"USER": "ann", "PASSWORD_FILE": "missing"}, "PYBROKER_LOGIN_PASSWORD_FILE: missing"),
    ],
)
def test_incomplete_first_login_stops_the_start(tmp_path, variables, error):
    environ = {f"PYBROKER_LOGIN_{name}": value for name, value in variables.items()}
    with daemon(*FREE, STATE_DIRECTORY=str(tmp_path), **environ) as run:
        status, _, errors = run.end()
    assert status == 2 and error in errors and not list(tmp_path.iterdir())


# The image runs the file, with only the standard library. Compose files may still name the module.
SCRIPT = ("-I", "-S", "broker/cli/health.py")
MODULE = ("-m", "broker.cli.health")


@pytest.mark.parametrize(
    ("arguments", "address"),
    [
        (SCRIPT, "tcp://127.0.0.1:0"),
        (SCRIPT, "ws://127.0.0.1:0/mqtt"),
        (SCRIPT, "unix:{}/a #?b"),
        (MODULE, "tcp://127.0.0.1:0"),
    ],
)
def test_health_check(tmp_path, arguments, address):
    environ = {"PYBROKER_ADDRESS_FILE": str(tmp_path / "addresses")}

    def check():
        command = [sys.executable, *arguments]
        return subprocess.run(command, cwd=ROOT, env=os.environ | environ, capture_output=True, text=True)

    assert "not ready" in check().stderr
    with daemon("--listen", address.format(tmp_path), **environ) as run:
        run.until(run.out, "^try:")
        assert check().returncode == 0
        run.process.send_signal(signal.SIGTERM)
        assert "refused" not in run.end()[2]
    stopped = check()
    assert stopped.returncode == 1 and "does not answer" in stopped.stderr


@pytest.mark.parametrize("host", ["*", "0.0.0.0", "localhost"])
def test_health_check_finds_a_listener_on_loopback(tmp_path, monkeypatch, host):
    monkeypatch.setenv("PYBROKER_ADDRESS_FILE", str(tmp_path / "addresses"))
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(WAIT)
        (tmp_path / "addresses").write_text(f"tls://{host}:{server.getsockname()[1]}\n")
        with subprocess.Popen([sys.executable, *SCRIPT], cwd=ROOT) as check:
            server.accept()[0].close()
    assert check.returncode == 0

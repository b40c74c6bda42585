"""Folders from `init` and `restore` run with the command of the unit, and with the variables of the image."""

import re
import subprocess
from pathlib import Path

import pytest

from broker.cli.main import main
from broker.operations.installation import locations
from tests.support.process import ROOT, daemon
from tests.support.tools import require, require_tool

pytestmark = pytest.mark.full
LOOPBACK = ("--listen=tls://127.0.0.1:0", "--http=https://127.0.0.1:0")


def relocated(file, root):
    return re.sub(r"(?<=[ =])(?=/(srv|etc|var|data)\b)", str(root), (ROOT / file).read_text())


def as_service(root, monkeypatch):
    """Return the daemon's flags, and the only folder that it may write to."""
    for folder in ("etc", "var/lib"):
        (root / folder).mkdir(parents=True)
    move = re.search("^mv -T.*", relocated("docs/operations/deployment.md", root), re.M)[0]
    subprocess.run(["sh", "-c", move], check=True)
    monkeypatch.setattr(locations, "SERVICE_FOLDER", str(root / "var/lib/pybroker"))
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)  # only the service gets it
    monkeypatch.setenv("XDG_STATE_HOME", str(root / "home"))
    command = re.search("ExecStart=(.*)", relocated("deploy/pybroker.service", root))[1]
    return command.split()[1:], root / "var/lib/pybroker"


def as_container(root, monkeypatch):
    (root / "srv/mqtt").rename(root / "data")
    for name, value in re.findall(
        r"(STATE_DIRECTORY|PYBROKER_DEFAULT_\w+)=(\S+)", relocated("deploy/Dockerfile", root)
    ):
        monkeypatch.setenv(name, value)
    return [], root / "data"


@pytest.mark.parametrize("deploy", [as_service, as_container])
def test_from_init_and_restore(deploy, tmp_path_factory, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path_factory.mktemp("home"))
    monkeypatch.delenv("PYBROKER_STORE_PATH", raising=False)
    logins = []
    for command in (["init"], ["restore", "init.tgz"]):
        root = tmp_path_factory.mktemp("root")
        assert main([*command, str(root / "srv/mqtt")]) == 0
        flags, state = deploy(root, monkeypatch)
        with daemon(*flags, *LOOPBACK, STATE_DIRECTORY=str(state), PYBROKER_STORE_PATH="") as run:
            publish = [
                require_tool("mosquitto_pub"),
                "-h",
                "127.0.0.1",
                "-p",
                str(run.port()),
                "-t",
                "a",
                "-n",
            ]
            assert main(["ctl", "user", "add", command[0], "--random", "--write", "a"]) == 0
            logins.append(["-u", command[0], "-P", capsys.readouterr().out.split()[-1]])
            for login in logins:
                subprocess.run([*publish, "--cafile", state / "ca.pem", *login], check=True)
            assert main(["ctl", "reload"]) == main(["backup", f"{command[0]}.tgz"]) == 0
        assert all(each.resolve().is_relative_to(state) for each in root.rglob("*") if each.is_file())


@pytest.mark.parametrize("library", ["mbedtls", "bearssl"])
def test_small_tls_libraries_accept_the_address(library, tmp_path, monkeypatch, capsys):
    headers = ("/usr/include/mbedtls/x509_crt.h", "/usr/include/bearssl/bearssl.h")
    require(all(Path(each).exists() for each in headers), "libmbedtls-dev libbearssl-dev")
    monkeypatch.chdir(tmp_path)
    source = Path(__file__).with_name("verify_certificate.c")
    subprocess.run([require_tool("cc"), source, "-o", "verify", "-lmbedx509", "-lbearssl"], check=True)

    def accepts(host):
        return subprocess.run(["./verify", library, host]).returncode == 0

    assert main(["init", "--host", "192.0.2.40"]) == 0
    assert "can pose as any website" in capsys.readouterr().out
    assert accepts("192.0.2.40") and not accepts("192.0.2.41")
    assert main(["init", "--renew", "--host", "192.0.2.41"]) == 0
    assert accepts("192.0.2.40") and accepts("192.0.2.41")

"""A missing tool is installed if possible. Otherwise it skips its tests, or fails them in CI."""

import os
import shutil
import subprocess
from importlib.resources import files

import pytest

from tests.support.tools import require_tool


@pytest.mark.parametrize(("ci", "outcome"), [("", pytest.skip.Exception), ("true", pytest.fail.Exception)])
def test_require_tool_names_the_package(monkeypatch, ci, outcome):
    monkeypatch.setenv("CI", ci)
    with pytest.raises(BaseException, match="install some-package") as raised:
        require_tool("no-such-program", install="some-package")
    assert raised.type is outcome


SUDO = '[ "$1" != -n ] || shift; exec "$@"'


@pytest.mark.parametrize(
    ("user_id", "sudo", "ci", "answer", "installs"),
    [
        pytest.param(0, None, "", None, True, id="root"),
        pytest.param(1000, SUDO, "true", None, True, id="sudo in CI"),
        pytest.param(1000, SUDO, "", "y", True, id="consent"),
        pytest.param(1000, SUDO, "", "", False, id="no consent"),
        pytest.param(1000, SUDO, "", None, False, id="no terminal"),
        pytest.param(1000, "exit 1", "true", None, False, id="sudo refuses in CI"),
        pytest.param(1000, None, "", "y", False, id="no sudo"),
        pytest.param(1000, None, "true", None, False, id="no sudo in CI"),
    ],
)
def test_install_script(tmp_path, user_id, sudo, ci, answer, installs):
    """The script sees only stand-ins on its PATH, so it installs nothing."""
    calls = tmp_path / "calls"
    calls.touch()
    stand_ins = {"id": f"echo {user_id}", "apt-get": f'echo "$@" >> "{calls}"', "python3": ":", "sudo": sudo}
    stand_ins["micromamba"] = ":"
    for name, body in stand_ins.items():
        if body:
            (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
            (tmp_path / name).chmod(0o755)
    for name in ("dirname", "env"):
        (tmp_path / name).symlink_to(shutil.which(name))

    command = [require_tool("bash"), files("tests") / "install.sh"]
    environment = {"PATH": str(tmp_path), "CI": ci}
    keyboard, terminal = os.openpty()
    with open(keyboard, "w") as keys, open(terminal):
        print(answer, file=keys, flush=True)
        stdin = subprocess.DEVNULL if answer is None else terminal
        done = subprocess.run(command, env=environment, stdin=stdin, capture_output=True, text=True)

    assert {"mosquitto", "redis-server", "haproxy", "nginx"}.isdisjoint(calls.read_text().split())
    assert ("mosquitto-clients" in calls.read_text()) is installs
    assert done.stderr.count("apt-get install mosquitto-clients") == (0 if installs else 1)
    assert done.returncode == (1 if ci and not installs else 0)

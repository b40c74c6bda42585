"""A missing tool is installed if possible. Otherwise it skips its tests, or fails them in CI."""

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


@pytest.mark.parametrize("ci", ["", "true"])
@pytest.mark.parametrize(
    ("user_id", "sudo", "installs"),
    [(0, None, True), (1000, 'shift; exec "$@"', True), (1000, "exit 1", False), (1000, None, False)],
    ids=["root", "sudo", "sudo refuses", "no sudo"],
)
def test_install_script(tmp_path, user_id, sudo, installs, ci):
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
    done = subprocess.run(command, env=environment, input="", capture_output=True, text=True)

    assert ("mosquitto-clients" in calls.read_text()) is installs
    assert done.stderr.count("apt-get install mosquitto-clients") == (0 if installs else 1)
    assert done.returncode == (1 if ci and not installs else 0)

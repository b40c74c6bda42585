"""Follow the home tutorial with Home Assistant and Node-RED.

Both try to reach the internet, so they run in a network namespace that has only loopback.
"""

import subprocess
import sys

import pytest

from tests.project.manual import ROOT
from tests.support.tools import require, require_tool


@pytest.mark.full
@pytest.mark.long
@pytest.mark.timeout(900)
def test_home_tutorial(tmp_path):
    require((ROOT / "build/home/installed").exists(), "them with tests/system/home/install.sh")
    require_tool("mosquitto_pub", install="mosquitto-clients")
    require_tool("ip", install="iproute2")
    command = [require_tool("unshare", install="util-linux"), "--map-root-user", "--net"]
    command += ["--pid", "--kill-child", "--mount-proc"]
    require(subprocess.run([*command, "true"]).returncode == 0, "a kernel that allows user namespaces")
    assert (
        subprocess.call([*command, sys.executable, "-m", "tests.system.home.home", tmp_path], cwd=ROOT) == 0
    )

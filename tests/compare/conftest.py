import os
import subprocess
from contextlib import closing

import pytest

from tests.compare.versions import Lane, Version
from tests.support.releases import ROOT
from tests.support.tools import require, require_tool


@pytest.fixture(scope="session")
def namespaces():
    require_tool("ip", install="iproute2")
    command = [require_tool("unshare", install="util-linux"), "--map-root-user", "--mount", "--net", "true"]
    require(subprocess.call(command) == 0, "a kernel that allows user namespaces")


@pytest.fixture(scope="module")
def run_job(namespaces, tmp_path_factory):
    """Return a function that runs a job on the working tree, in simulated time."""
    version = Version(str(ROOT), tmp_path_factory.mktemp("version"))
    with closing(Lane(max(os.sched_getaffinity(0)), tmp_path_factory.mktemp("mount"))) as lane:
        yield lambda name, **arguments: lane.run(version, name, **arguments)

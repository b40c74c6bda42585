"""One state machine passes unchanged on a plain broker, and on brokers with hooks or eager tasks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import websockets

from tests.cluster.harness import Cluster
from tests.support.effort import case
from tests.support.releases import ROOT
from tests.support.tools import require_tool
from tests.system.hook_variants import variants
from tests.system.hook_variants.variants import check_one_broker, check_variant, run_seed

VARIANTS = ["plain", "waiting", "tenants", "retained", "waiting-tenants-retained"]
VARIANTS += ["waiting-websocket", "tenants-websocket", "blocking", "limited", "waiting-limited"]
SEEDS = [case(range(2), quick=True, id="sample")]
SEEDS += [case(range(first, first + 25), quick=False, id=f"from-{first}") for first in range(0, 200, 25)]


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("variant", VARIANTS)
def test_one_broker(variant, seeds, tmp_path):
    check_one_broker(variant, seeds, tmp_path)


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("variant", ["eager", "eager-waiting-tenants-retained"])
def test_one_broker_with_eager_tasks(variant, seeds, tmp_path):
    python = sys.executable
    if sys.version_info < (3, 12):
        python = require_tool(str(ROOT / "build/python3.14/bin/python"), "python3.14", install="Python 3.14")
    command = [python, "-m", variants.__name__, variant, str(seeds.start), str(seeds.stop), tmp_path]
    packages = Path(websockets.__file__).parents[1]
    subprocess.run(command, cwd=ROOT, env=os.environ | {"PYTHONPATH": str(packages)}, check=True)


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("variant", ["plain", "waiting", "tenants", "blocking-limited"])
def test_cluster(variant, seeds, tmp_path_factory):
    def run(seed, states):
        with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
            run_seed(variant, seed, states, cluster.config(), node_count=2)

    check_variant(variant, seeds, run)

"""Dead sessions, junk and a message log without retention never stop the good devices of a small site."""

import json
import subprocess
import sys

import pytest

from tests.support.volume import small_volume
from tests.system.faults.two_years import READINGS, WEEKS


@pytest.mark.full
def test_good_devices_are_never_refused(tmp_path):
    with small_volume(tmp_path / "volume", 64 << 20) as volume:
        command = [*volume.prefix, sys.executable, "-m", "tests.system.faults.two_years", str(volume.folder)]
        result = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=900).stdout)
    assert (result["weeks"], result["refused"], result["handled"]) == (WEEKS, {}, WEEKS * READINGS), result
    assert result["dropped"].keys() == {"session_expired", "queue_trimmed"}
    assert result["log"] == "degraded"

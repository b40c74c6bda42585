"""Ctrl-C while Java starts. A script stands in for spark-submit, so the test decides when the start ends."""

import os
import signal
import subprocess
import sys

import pytest

from tests.spark.jvm import require_java
from tests.spark.logs import closed
from tests.support.waiting import wait_until

# A JVM that cannot write its port into the folder never ends.
SUBMIT = """#!/bin/sh
cd "$SPARK_HOME"
touch started
for _ in $(seq 3000); do [ -e proceed ] || sleep 0.1; done
[ -d "$(dirname "$_PYSPARK_DRIVER_CONN_INFO_PATH")" ] && touch had_folder
echo "Setting default log level" >&2
exit 1
"""


@pytest.mark.parametrize("is_repeated", [False, True])
def test_ctrl_c_waits_for_java_unless_it_is_repeated(tmp_path, is_repeated):
    require_java()
    submit = tmp_path / "bin" / "spark-submit"
    submit.parent.mkdir()
    submit.write_text(SUBMIT)
    submit.chmod(0o755)
    closed(tmp_path, 0, 3)
    errors = tmp_path / "errors"
    with errors.open("w") as stream:
        job = subprocess.Popen(
            [sys.executable, "-m", "spark", f"--log={tmp_path}", f"--out={tmp_path}/out", "--sensors-only"],
            env=os.environ | dict.fromkeys(("SPARK_HOME", "TMPDIR"), str(tmp_path)),
            stderr=stream,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # a background job ignores it
        )
    try:
        wait_until((tmp_path / "started").exists, timeout=120)
        job.send_signal(signal.SIGINT)
        wait_until(lambda: "waiting for Java" in errors.read_text() or job.poll(), timeout=120)
        assert job.poll() is None
        if is_repeated:
            job.send_signal(signal.SIGINT)
        else:
            (tmp_path / "proceed").touch()
        assert job.wait(120) == 130
    finally:
        (tmp_path / "proceed").touch()
        job.kill()
        job.wait()
    wait_until((tmp_path / "had_folder").exists, timeout=120)
    assert "Traceback" not in errors.read_text() and "log level" not in errors.read_text()

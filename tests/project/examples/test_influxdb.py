"""The example's router on Debian's InfluxDB."""

import runpy
import subprocess
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from tests.project.manual import ROOT
from tests.support.influxdb import InfluxDb
from tests.support.ports import free_port
from tests.support.process import daemon
from tests.support.tools import require_tool
from tests.support.waiting import wait_until


def test_burst_survives_an_outage_and_a_kill(tmp_path):
    publish = [require_tool("mosquitto_pub", install="mosquitto-clients"), "-h", "127.0.0.1", "-q", "1"]
    port = free_port()
    flags = ("--listen", "tcp://127.0.0.1:0", "--set", f"routers={ROOT}/examples/influxdb_router.py:router")
    variables = {
        "INFLUXDB_URL": f"influxdb://127.0.0.1:{port}/home",
        "PYBROKER_STORE_PATH": str(tmp_path / "broker.db"),
    }
    bad = ["unavailable", "null", "nan", "inf", "", '{"celsius": 2']
    lines = "\n".join(["0", *bad, *map(str, range(1, 500)), ""]).encode()
    with daemon(*flags, **variables) as run:
        subprocess.run(
            [*publish, "-p", str(run.port()), "-t", "sensors/a b/c", "-l"], input=lines, check=True
        )
        run.process.kill()
    with InfluxDb(tmp_path, port) as influx:

        def values():
            return [point["c"] for point in influx.query("SELECT c FROM sensors")]

        for last in (100, 499):
            with daemon(*flags, **variables) as run:
                wait_until(lambda: last in values(), timeout=200, interval=0.1)  # noqa: B023
                run.process.kill()
        assert values() == list(range(500))


def test_login_that_cannot_be_sent_rejects_no_reading(monkeypatch):
    monkeypatch.setenv("INFLUXDB_URL", f"influxdb://ann:€@127.0.0.1:{free_port()}/mqtt")
    save_point = runpy.run_path(ROOT / "examples/influxdb_router.py")["save_point"]
    with pytest.raises(UnicodeEncodeError):
        save_point("a", "c", SimpleNamespace(payload=b"21.5", text="21.5", received_at=datetime.now(UTC)))

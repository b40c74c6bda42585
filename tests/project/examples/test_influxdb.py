"""The example's router on Debian's InfluxDB."""

import runpy
import subprocess
from contextlib import contextmanager, suppress

import pytest
from influxdb import InfluxDBClient

from broker import Message
from tests.project.manual import ROOT
from tests.support.ports import free_port
from tests.support.tools import require_tool
from tests.support.waiting import wait_until
from tests.system.end_to_end.process import daemon

SETTINGS = """
reporting-enabled = false
reporting-disabled = true
bind-address = "127.0.0.1:{backup_port}"
meta = {{dir = "{folder}/meta"}}
data = {{dir = "{folder}/data", wal-dir = "{folder}/wal"}}
monitor = {{store-enabled = false}}
http = {{bind-address = "127.0.0.1:{port}", log-enabled = false}}
"""


@contextmanager
def influxdb(folder, port):
    program = require_tool(str(ROOT / "build/influxdb/usr/bin/influxd"), "influxd", install="influxdb")
    settings = folder / "influxdb.conf"
    settings.write_text(SETTINGS.format(folder=folder, port=port, backup_port=free_port()))
    client = InfluxDBClient("127.0.0.1", port, database="mqtt", retries=1)

    def is_ready():
        with suppress(OSError):
            return client.ping()

    with subprocess.Popen([program, "-config", settings]) as server, client:
        try:
            wait_until(is_ready, interval=0.1)
            client.create_database("mqtt")
            yield client
        finally:
            server.kill()


def test_burst_survives_an_outage_and_a_kill(tmp_path):
    publish = [require_tool("mosquitto_pub", install="mosquitto-clients"), "-h", "127.0.0.1", "-q", "1"]
    port = free_port()
    flags = ("--listen", "tcp://127.0.0.1:0", "--set", f"routers={ROOT}/examples/influxdb_router.py:router")
    variables = {
        "INFLUXDB_URL": f"influxdb://127.0.0.1:{port}/mqtt",
        "PYBROKER_STORE_PATH": str(tmp_path / "broker.db"),
    }
    bad = ["unavailable", "null", "nan", "inf", "", '{"celsius": 2']
    lines = "\n".join(["0", *bad, *map(str, range(1, 500)), ""]).encode()
    with daemon(*flags, **variables) as run:
        subprocess.run(
            [*publish, "-p", str(run.port()), "-t", "sensors/a b/c", "-l"], input=lines, check=True
        )
        run.process.kill()
    with influxdb(tmp_path, port) as client:

        def values():
            return [point["c"] for point in client.query("SELECT c FROM sensors").get_points()]

        for last in (100, 499):
            with daemon(*flags, **variables) as run:
                wait_until(lambda: last in values(), timeout=200, interval=0.1)  # noqa: B023
                run.process.kill()
        assert values() == list(range(500))


def test_login_that_cannot_be_sent_rejects_no_reading(monkeypatch):
    monkeypatch.setenv("INFLUXDB_URL", f"influxdb://ann:€@127.0.0.1:{free_port()}/mqtt")
    save_point = runpy.run_path(ROOT / "examples/influxdb_router.py")["save_point"]
    with pytest.raises(UnicodeEncodeError):
        save_point("a", "c", Message("sensors/a/c", b"21.5"))

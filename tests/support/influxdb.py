"""Debian's InfluxDB and VictoriaMetrics on loopback, for tests and benchmarks."""

import json
import subprocess
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

from tests.support.ports import free_port
from tests.support.tools import require_tool
from tests.support.waiting import wait_until

BUILD = Path(__file__).parents[2] / "build"
SETTINGS = """
reporting-enabled = false
reporting-disabled = true
bind-address = "127.0.0.1:{backup_port}"
meta = {{dir = "{folder}/meta"}}
data = {{dir = "{folder}/data", wal-dir = "{folder}/wal"}}
monitor = {{store-enabled = false}}
logging = {{level = "error", suppress-logo = true}}

[http]
bind-address = "127.0.0.1:{port}"
log-enabled = false
"""


class Server:
    """Runs inside `with`. It keeps its port and its data from `kill` to `start`."""

    def __init__(self, port, package, program, *arguments):
        self.origin = f"http://127.0.0.1:{port}"
        path = require_tool(str(BUILD / package / "usr/bin" / program), program, install=package)
        self._command = [path, *arguments]
        self._opener = build_opener(ProxyHandler({}))

    def __enter__(self):
        try:
            self.start()
        except BaseException:
            self.kill()
            raise
        return self

    def __exit__(self, *error):
        self.kill()

    def start(self):
        self._process = subprocess.Popen(self._command)
        wait_until(self._is_ready, self._command[0], interval=0.05)

    def _is_ready(self):
        assert self._process.poll() is None
        with suppress(OSError):
            return self.request("/ping") is not None

    def kill(self):
        self._process.kill()
        self._process.wait()

    def request(self, path, body=None):
        with self._opener.open(self.origin + path, body and body.encode(), timeout=120) as answer:
            return answer.read()


class InfluxDb(Server):
    """Has the database `home`. With a *password*, only the user `admin` is let in."""

    def __init__(self, folder, port=0, password="", max_body_bytes=25_000_000):
        port = port or free_port()
        settings = folder / "influxdb.conf"
        text = SETTINGS.format(folder=folder, port=port, backup_port=free_port())
        settings.write_text(
            f"{text}auth-enabled = {json.dumps(bool(password))}\nmax-body-size = {max_body_bytes}\n"
        )
        super().__init__(port, "influxdb", "influxd", "-config", settings)
        self.url = f"{self.origin}/write?db=home"
        self._password = password

    def start(self):
        super().start()
        if self._password:
            self.query(f"CREATE USER admin WITH PASSWORD '{self._password}' WITH ALL PRIVILEGES")
        self.query("CREATE DATABASE home")

    def query(self, text):
        """Return the rows as dictionaries without their empty cells. Times are in nanoseconds."""
        options = urlencode({"db": "home", "epoch": "ns", "u": "admin", "p": self._password})
        [result] = json.loads(self.request(f"/query?{options}", urlencode({"q": text})))["results"]
        assert "error" not in result, result
        return [
            {name: value for name, value in zip(series["columns"], row, strict=True) if value is not None}
            for series in result.get("series", ())
            for row in series.get("values", ())
        ]

    def count(self, field, measurement):
        return sum(each["count"] for each in self.query(f"SELECT count({field}) FROM {measurement}"))


class VictoriaMetrics(Server):
    def __init__(self, folder):
        port = free_port()
        flags = (
            f"-httpListenAddr=127.0.0.1:{port}",
            f"-storageDataPath={folder}/victoria",
            "-loggerLevel=ERROR",
        )
        super().__init__(port, "victoria-metrics", "victoria-metrics", *flags)
        self.url = f"{self.origin}/api/v2/write"

    def export(self):
        self.request("/internal/force_flush")
        lines = self.request("/api/v1/export", urlencode({"match[]": '{__name__=~".+"}'})).splitlines()
        return [json.loads(line) for line in lines]

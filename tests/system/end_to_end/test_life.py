"""One installation through its life, with the guides' commands, paho, mosquitto, PostgreSQL and Spark."""

import csv
import os
import pwd
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

import duckdb
import pytest
from paho.mqtt import MQTTException, publish

from tests.spark import jvm
from tests.support.ports import free_port
from tests.support.postgresql import run_postgresql
from tests.support.releases import ROOT, unpack_release
from tests.support.tools import require_tool
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.full, pytest.mark.timeout(1800)]

WAIT_SECONDS = 240
RELEASES = {
    "0.4.0": "61cd20dc",
    "0.5.0": "863af706",
    "0.6.0": "046ac704",
    "0.7.0": "22855fe0",
    "0.8.0": "ed638964",
    "0.9.0": "6794e668",
    "0.10.0": "98c0dbd9",
    "0.11.0": "f445dc55",
    "0.12.0": "bbc44ed4",
    "0.13.0": "31534cce",
    "0.14.0": "84ef5fa1",
    "0.15.0": "14e40641",
    "0.16.0": "44b25940",
}
*OLDER_RELEASES, LAST_RELEASE = RELEASES
READINGS_PER_STEP = 20
SETTINGS = """
[message_log]
path = "log"
fsync = "ack"

[[bridges]]
name = "cloud"
address = "tcp://127.0.0.1:{cloud_port}"
client_id = "plant"
topics = [{{ filter = "machines/#", direction = "out" }}]
"""
FORWARD = """
[[forwards]]
name = "history"
topic = "machines/{{machine}}/reading"
to = "{database}"
table = "forwarded"
columns = {{ machine = "{{machine}}", number = "$.number" }}
"""
WORKER = """
import ssl

import psycopg

from broker import RemoteBroker

tls = ssl.create_default_context(cafile="{ca}")
broker = RemoteBroker("tls://localhost:{port}", user_name="worker", password="secret", tls=tls)


@broker.on("machines/{{machine}}/reading")
def {name}(machine: str, reading: dict):
    with psycopg.connect("{database}") as connection:
        connection.execute("INSERT INTO handled VALUES (%s) ON CONFLICT DO NOTHING", [reading["{field}"]])


broker.run()
"""


def is_listening(port):
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


class Plant:
    """The commands run from the source in `tree`, in `folder`, and behind the words in `prefix`."""

    def __init__(self, base, cleanup, database, release):
        self.release = release
        self.base = base
        self.cleanup = cleanup
        self.database = database
        self.tree = unpack_release(RELEASES[release], base / "release", packages=())
        self.folder = base / "first"
        self.folder.mkdir()
        self.prefix = []
        self.port = free_port()
        self.cloud_port = free_port()
        self.acknowledged = set()
        self._environment = os.environ | jvm.environment(base) | {"PYTHONDONTWRITEBYTECODE": "1"}

    def _options(self):
        return {"cwd": self.folder, "env": self._environment | {"PYTHONPATH": str(self.tree)}, "text": True}

    def run(self, *words):
        done = subprocess.run(
            [*self.prefix, sys.executable, *words], input="secret\n", capture_output=True, **self._options()
        )
        assert done.returncode == 0, (words, done.stdout, done.stderr)
        return done.stdout

    def pybroker(self, *words):
        return self.run("-m", "broker", *words)

    def start(self, *command):
        with open(self.base / "output.log", "a") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, **self._options())
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        return process

    def start_broker(self):
        self.broker = self.start(*self.prefix, sys.executable, "-m", "broker", "-c", "broker.toml")
        wait_until(
            lambda: self.broker.poll() is not None or is_listening(self.port),
            "the broker",
            WAIT_SECONDS,
            interval=0.2,
        )
        assert self.broker.poll() is None

    def start_worker(self, name, field="number"):
        values = {"ca": self.folder / "ca.pem", "port": self.port, "database": self.database.url}
        (self.base / "worker.py").write_text(WORKER.format(name=name, field=field, **values))
        self.worker = self.start(sys.executable, str(self.base / "worker.py"))
        wait_until(
            lambda: f"@on/{name}/" in self.pybroker("ctl", "queues"),
            "the handler's queue",
            WAIT_SECONDS,
            interval=0.2,
        )

    def start_cloud(self):
        self.cloud = self.start(require_tool("mosquitto"), "-c", str(self.base / "mosquitto.conf"))
        wait_until(lambda: is_listening(self.cloud_port), "mosquitto", WAIT_SECONDS, interval=0.2)

    def read_cloud(self):
        """Return the numbers that have reached the remote broker since the last call."""
        command = f"-h 127.0.0.1 -p {self.cloud_port} -c -i reader -q 1 -t machines/# -W 1".split()
        output = subprocess.run(
            [require_tool("mosquitto_sub"), *command], capture_output=True, text=True
        ).stdout
        return set(map(int, re.findall(r"\d+", output)))

    def append_settings(self, text):
        with open(self.folder / "broker.toml", "a") as file:
            file.write(text.format(cloud_port=self.cloud_port, database=self.database.url))

    def add_forward(self):
        self.append_settings(FORWARD)
        assert "applied: forwards" in self.pybroker("ctl", "reload")
        self.first_forwarded = len(self.acknowledged)

    def send(self, machine, password="secret"):
        numbers = range(len(self.acknowledged), len(self.acknowledged) + READINGS_PER_STEP)
        publish.multiple(
            [(f"machines/{machine}/reading", f'{{"number": {number}}}', 1) for number in numbers],
            "localhost",
            self.port,
            auth={"username": machine, "password": password},
            tls={"ca_certs": str(self.folder / "ca.pem")},
        )
        self.acknowledged.update(numbers)

    def numbers(self, table):
        if self.database.query(f"SELECT to_regclass('{table}')") == [(None,)]:
            return []
        return sorted(int(number) for (number,) in self.database.query(f"SELECT number FROM {table}"))

    def update_tables(self):
        self.run("-m", "spark", "--log", "log", "--out", str(self.base / "tables"))


def stop(process):
    process.terminate()
    process.wait(120)


def install_the_earlier_release(plant):
    plant.pybroker("init", "--host", "localhost")
    settings = plant.folder / "broker.toml"
    text = settings.read_text().replace("*:8883", f"127.0.0.1:{plant.port}")
    settings.write_text(text.replace("*:9883", f"127.0.0.1:{free_port()}"))
    plant.append_settings(SETTINGS)
    user_name = pwd.getpwuid(os.geteuid()).pw_name
    (plant.base / "mosquitto.conf").write_text(
        f"listener {plant.cloud_port} 127.0.0.1\nallow_anonymous true\nuser {user_name}\n"
        f"persistence true\npersistence_location {plant.base}/\n"
    )
    plant.database.query("CREATE TABLE handled (number integer PRIMARY KEY)")
    plant.start_cloud()
    assert plant.read_cloud() == set()
    plant.start_broker()
    plant.pybroker("ctl", "rules", "--everyone", "--add", "--write", "machines/%u/#")
    for machine in ("press", "retired"):
        plant.pybroker("ctl", "user", "add", machine)
    topics = ("machines/#", "$reply/#", "$queue/@on/#")
    plant.pybroker("ctl", "user", "add", "worker", *(f"--read={each}" for each in topics))
    plant.start_worker("save")
    if plant.release != "0.4.0":
        plant.add_forward()


def deploy_a_bug_and_its_fix(plant, logins):
    stop(plant.worker)
    plant.send("press")
    for machine, password in logins.items():
        plant.send(machine, password)
    plant.start_worker("save", field="misspelt")
    wait_until(lambda: "misspelt" in plant.pybroker("ctl", "status"), "the problem", WAIT_SECONDS, interval=1)
    stop(plant.worker)
    plant.start_worker("save")
    plant.pybroker("ctl", "dead", "save", "--retry", "all")


def restore_elsewhere(plant):
    plant.pybroker("backup", "plant.tar.gz")
    plant.pybroker("ctl", "user", "delete", "lathe-2")
    stop(plant.broker)
    home = plant.base / "home"
    home.mkdir()
    shutil.copy(plant.folder / "plant.tar.gz", home)
    if os.geteuid() == 0:  # the user may read the interpreter and the source, wherever they are
        account = pwd.getpwnam("nobody")
        for path in (home, home / "plant.tar.gz"):
            shutil.chown(path, account.pw_uid)
        plant.prefix = [require_tool("setpriv", install="util-linux"), f"--reuid={account.pw_uid}"]
        plant.prefix += [f"--regid={account.pw_gid}", "--clear-groups"]
        plant.prefix += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
    log = plant.folder / "log"
    plant.folder = home
    plant.pybroker("restore", "plant.tar.gz", "second")
    plant.folder = home / "second"
    subprocess.run([*plant.prefix, "cp", "-R", log, plant.folder], check=True)  # a backup leaves it out
    plant.start_broker()


@pytest.fixture
def plant(request):
    with ExitStack() as cleanup:
        base = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        base.chmod(0o755)
        cleanup.callback(lambda: print((base / "output.log").read_text()[-20_000:]))
        yield Plant(base, cleanup, cleanup.enter_context(run_postgresql()), request.param)


@pytest.mark.long
@pytest.mark.parametrize("plant", [LAST_RELEASE], indirect=True)
def test_no_reading_is_lost_from_the_last_release(plant):
    check_life(plant)


@pytest.mark.parametrize("plant", OLDER_RELEASES, indirect=True)
def test_no_reading_is_lost_from_an_older_release(plant):
    check_life(plant)


def check_life(plant):
    install_the_earlier_release(plant)
    plant.send("press")
    plant.send("retired")
    wait_until(
        lambda: len(plant.numbers("handled")) == len(plant.acknowledged),
        "the handler",
        WAIT_SECONDS,
        interval=0.2,
    )
    plant.update_tables()

    stop(plant.worker)
    stop(plant.cloud)
    plant.database.stop()
    plant.send("press")  # for the backlogs of the handler, the bridge and any forward
    stop(plant.broker)
    plant.database.start()
    plant.tree = ROOT
    plant.pybroker("check", "broker.toml")
    plant.start_broker()
    plant.start_worker("save")

    (plant.folder / "machines.csv").write_text("Device;Hall\r\nlathe-1;North\r\nlathe-2;South\r\n")
    plant.pybroker("ctl", "import-users", "machines.csv", "--generate", "logins.csv")
    logins = dict(list(csv.reader((plant.folder / "logins.csv").read_text().splitlines()))[1:])
    if plant.release == "0.4.0":
        plant.add_forward()
    plant.send("lathe-1", logins["lathe-1"])
    wait_until(lambda: plant.numbers("forwarded"), "the forward", WAIT_SECONDS, interval=0.2)
    deploy_a_bug_and_its_fix(plant, logins)

    plant.database.stop()
    plant.send("retired")
    plant.pybroker("ctl", "user", "delete", "retired")
    stop(plant.worker)
    plant.start_worker("store")
    plant.send("lathe-2", logins["lathe-2"])
    plant.pybroker("ctl", "move", "@on/save/machines/*/reading", "@on/store/machines/*/reading")
    plant.send("press")
    plant.broker.kill()
    plant.broker.wait()
    plant.start_broker()
    plant.send("press")

    restore_elsewhere(plant)
    plant.send("lathe-1", logins["lathe-1"])
    with pytest.raises(MQTTException, match="Not authorized"):
        plant.send("retired")
    with pytest.raises(MQTTException, match="Not authorized"):
        plant.send("lathe-2", logins["lathe-2"])
    plant.database.start()
    plant.start_cloud()

    expected = sorted(plant.acknowledged)
    wait_until(
        lambda: plant.numbers("handled") == expected, "the handler's table", WAIT_SECONDS, interval=0.2
    )
    wait_until(
        lambda: plant.numbers("forwarded") == expected[plant.first_forwarded :],
        "the forward's table",
        WAIT_SECONDS,
        interval=0.2,
    )
    received = set()
    wait_until(
        lambda: received.update(plant.read_cloud()) or received == plant.acknowledged,
        "the remote broker",
        WAIT_SECONDS,
        interval=0.2,
    )
    assert ".dead" not in plant.pybroker("ctl", "queues")
    stop(plant.broker)
    plant.prefix = []
    plant.update_tables()
    files = plant.base / "tables/gold/readings/**/*.parquet"
    assert duckdb.sql(f"SELECT list(number ORDER BY number) FROM '{files}'").fetchall() == [(expected,)]

"""Drive the two applications in examples/ with paho, through stops and kills."""

import contextlib
import json
import os
import random
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import threading
import time
import urllib.request

import paho.mqtt.client as paho
import pytest

from tests.support.ports import free_port
from tests.support.postgresql import run_postgresql
from tests.support.waiting import wait_until
from tests.system.platforms.pythons import NATIVE, ROOT

WAIT_SECONDS = 120
pytestmark = pytest.mark.slow

DEVICES = ["pump-1", "pump-2", "pump-3"]
ADD_DJANGO_USERS = f"""
from django.contrib.auth.models import User
for name in {DEVICES}:
    User.objects.create_user(name, password="secret")
"""
UVICORN = "-m uvicorn app:app --port {port}"
GUNICORN = "-m gunicorn --threads 8 -b 127.0.0.1:{port} fleet.wsgi"


class Site:
    """A copy of an example, and the processes that run it."""

    def __init__(self, name, folder, stack):
        self.folder = folder / name
        shutil.copytree(ROOT / "examples" / name, self.folder)
        self.stack = stack
        self.is_django = name == "django_fleet"
        self.mqtt_port = free_port()
        self.port = free_port()
        self.environ = os.environ | NATIVE.environ | {"HOME": str(folder), "MQTT_PASSWORD": "service-secret"}
        self.environ["MQTT_LISTEN"] = f"tcp://127.0.0.1:{self.mqtt_port}"
        self.environ.pop("PGDATABASE", None)
        self.postgresql = None
        self.log = folder / "log.txt"

    def run(self, *arguments):
        subprocess.run([sys.executable, *arguments], cwd=self.folder, env=self.environ, check=True)

    def add_devices(self):
        if self.is_django:
            self.run("manage.py", "migrate")
            self.run("manage.py", "shell", "-c", ADD_DJANGO_USERS)
        else:
            for name in DEVICES:
                self.run("devices.py", "acme", name, "secret")
        return [Device(self, name) for name in DEVICES]

    def start(self, command, **environ):
        with self.log.open("a") as log:
            process = subprocess.Popen(
                [sys.executable, *command.format(port=self.port).split()],
                cwd=self.folder,
                env=self.environ | environ,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.stack.callback(end, process, signal.SIGKILL)
        return process

    def stored(self):
        name, table = ("fleet.db", "fleet_reading") if self.is_django else ("devices.db", "reading")
        if self.postgresql:  # the transaction IDs give the order of the inserts
            return self.postgresql.query(f"SELECT device, number FROM {table} ORDER BY xmin::text::bigint")
        with contextlib.closing(sqlite3.connect(self.folder / name, timeout=60)) as database:
            return database.execute(f"SELECT device, number FROM {table} ORDER BY rowid").fetchall()

    def wait_for_more(self, count=30):
        goal = len(self.stored()) + count
        wait_until(lambda: len(self.stored()) >= goal, self.log.read_text, timeout=WAIT_SECONDS)

    def wait_for_each_device(self):
        """Wait for a new reading of each device. Password hashes take turns, so one can log in late."""
        start = len(self.stored())
        wait_until(
            lambda: set(dict(self.stored()[start:])) == set(DEVICES), self.log.read_text, timeout=WAIT_SECONDS
        )

    def http(self, path, body=None):
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", body)
        request.add_header("Content-Type", "application/json")
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as answer:
            return json.loads(answer.read() or "null")

    def check(self, devices):
        """Wait for each acknowledged reading, and check their order."""
        acknowledged = {(device.name, number) for device in devices for number in device.finish()}
        while missing := acknowledged - set(self.stored()):  # fail only when no further one arrives
            wait_until(
                lambda: missing.intersection(self.stored()), missing, timeout=WAIT_SECONDS, interval=0.2
            )
            time.sleep(0.2)
        for device in devices:
            numbers = [number for name, number in self.stored() if name == device.name]
            assert numbers == sorted(numbers)
        print(f"{len(acknowledged)} acknowledged readings")


def end(process, number):
    if process.poll() is None:
        (os.killpg if number == signal.SIGKILL else os.kill)(process.pid, number)
        process.wait(90)


class Device:
    """Publishes in bursts, so that the handler is behind, and echoes commands. It never repeats a reading."""

    def __init__(self, site, name):
        self.name = name
        self.acknowledged = []
        self._site = site
        self._is_finished = False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()
        site.stack.callback(self.finish)

    def _run(self):
        number = 0
        while not self._is_finished:
            with contextlib.suppress(OSError):
                client = paho.Client(paho.CallbackAPIVersion.VERSION2, self.name, protocol=paho.MQTTv5)
                client.username_pw_set(self.name, "secret")
                pending = {}
                client.user_data_set(pending)
                client.on_publish = lambda _, sent, mid, reason, __: self._note(sent, mid, reason)
                client.on_message = lambda client, _, message: self._answer(client, message)
                client.connect("127.0.0.1", self._site.mqtt_port)
                client.subscribe(f"cmd/{self.name}", 1)
                topic = f"{'devices' if self._site.is_django else 'acme'}/{self.name}/reading"
                due = 0
                while not self._is_finished and client.loop(0.02) == 0:
                    if client.is_connected() and not pending and time.monotonic() > due:
                        due = time.monotonic() + 0.3
                        for number in range(number + 1, number + 16):  # noqa: B020
                            payload = json.dumps({"number": number, "value": 1.5})
                            pending[client.publish(topic, payload, 1).mid] = number
                client.disconnect()
            time.sleep(0.05)

    def _note(self, pending, mid, reason):
        if mid in pending:
            number = pending.pop(mid)
            if not reason.is_failure:
                self.acknowledged.append(number)

    def _answer(self, client, message):
        if topic := getattr(message.properties, "ResponseTopic", None):
            client.publish(topic, message.payload)

    def finish(self):
        self._is_finished = True
        self._thread.join()
        return self.acknowledged


@pytest.fixture
def make_site(tmp_path):
    with contextlib.ExitStack() as stack:
        yield lambda name: Site(name, tmp_path, stack)


ROUNDS = pytest.mark.parametrize("rounds", [2, pytest.param(20, marks=pytest.mark.full)])
SIGNALS = [signal.SIGKILL, signal.SIGTERM]


@ROUNDS
@pytest.mark.parametrize(("name", "command"), [("fastapi_tenants", UVICORN), ("django_fleet", GUNICORN)])
def test_stops_and_kills_lose_no_reading(name, command, rounds, make_site):
    site = make_site(name)
    devices = site.add_devices()
    dice = random.Random(1)
    for number in range(rounds):
        server = site.start(command)
        site.wait_for_more(dice.randrange(50, 100))
        end(server, SIGNALS[number % 2])
    server = site.start(command)
    site.wait_for_more()
    if site.is_django:
        with socket.create_connection(("127.0.0.1", site.port)) as slow_request:
            slow_request.sendall(b"GET /devices/pump-1/readings HTTP/1.1\r\n")
            assert site.http("/devices/pump-1/restart", b"") is None
            server.send_signal(signal.SIGHUP)
            time.sleep(3)  # the old worker keeps the store meanwhile
        wait_until(
            lambda: site.log.read_text().count("Worker exiting") > rounds // 2,
            site.log.read_text,
            timeout=WAIT_SECONDS,
        )
        site.wait_for_more(100)
        site.wait_for_each_device()
        assert site.http("/devices/pump-1/readings")["readings"]
    else:
        site.wait_for_more(100)
        site.wait_for_each_device()
        assert site.http("/devices/pump-1/command", b'{"on": true}') == {"on": True}
    site.check(devices)
    assert "Traceback" not in site.log.read_text()


@pytest.mark.full
@pytest.mark.long
@pytest.mark.parametrize(("name", "command"), [("fastapi_tenants", UVICORN), ("django_fleet", GUNICORN)])
def test_outage_of_postgresql_leaves_no_hole(name, command, make_site):
    site = make_site(name)
    database = site.postgresql = site.stack.enter_context(run_postgresql())
    site.environ |= database.environ
    devices = site.add_devices()
    site.start(command)
    site.wait_for_each_device()
    database.stop()
    goal = len(devices[0].acknowledged) + 100
    wait_until(lambda: len(devices[0].acknowledged) > goal, site.log.read_text, timeout=WAIT_SECONDS)
    for device in devices:
        device.finish()
    time.sleep(100)  # longer than all attempts of a bad message
    database.start()
    site.check(devices)
    assert "waits for the end of the outage" in site.log.read_text()
    assert "dead letter" not in site.log.read_text()
    assert site.http("/devices/pump-1/readings" if site.is_django else "/tenants/acme/readings")


@ROUNDS
@pytest.mark.long
def test_two_workers_and_their_broker_lose_no_reading(rounds, make_site):
    site = make_site("fastapi_tenants")

    def start(index):
        if index:
            return site.start(UVICORN + " --workers 2", MQTT_URL=site.environ["MQTT_LISTEN"])
        return site.start("server.py")

    for name in DEVICES:
        site.run("devices.py", "acme", name, "secret")
    processes = [start(0), start(1)]
    wait_until(
        lambda: site.log.read_text().count("startup complete") == 2, site.log.read_text, timeout=WAIT_SECONDS
    )
    devices = [Device(site, name) for name in DEVICES]
    site.wait_for_more(150)
    site.wait_for_each_device()
    assert site.http("/devices/pump-1/command", b'{"on": false}') == {"on": False}
    for number in range(rounds):
        index = number % 2
        end(processes[index], SIGNALS[number // 2 % 2])
        processes[index] = start(index)
        site.wait_for_more(150)
    site.check(devices)


@pytest.mark.parametrize(
    ("name", "command"),
    [("fastapi_tenants", "-m pytest -p pytest_pybroker"), ("django_fleet", "manage.py test")],
)
def test_own_tests_pass(name, command, make_site):
    site = make_site(name)
    site.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    site.run(*command.split())
    assert not (site.folder / "broker.db").exists()

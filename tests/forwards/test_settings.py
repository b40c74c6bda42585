"""Mistakes in the settings, reloads, and the daemon's commands."""

import asyncio
import os
import re
import subprocess
import sys
import threading
import urllib.request

import pytest
from paho.mqtt.publish import single

from broker import Broker, Config, ConfigError
from broker.config import from_table
from broker.config.loading import from_text
from broker.config.settings_text import format_settings
from tests.forwards.support import COLUMNS, QUEUE, Plant, SqliteFile, forward
from tests.project.manual import ROOT
from tests.support.ports import free_port
from tests.support.process import daemon
from tests.support.waiting import wait_until

FILE = "sqlite:///history.db"
HOOK = "http://127.0.0.1:1/hush"
INFLUX = forward(HOOK, format="influx")
KAFKA = "kafka://127.0.0.1:1,127.0.0.1:2/plant"


@pytest.mark.parametrize(
    ("table", "error"),
    [
        (forward("oracle://me:hush@127.0.0.1/db"), "must be a postgresql://"),
        (forward("mysql://me:hush@127.0.0.1"), "must name a database"),
        (forward("mariadb://me:hush@127.0.0.1/db?ssl=1"), "unknown option ssl"),
        (forward("postgresql://me:hush/1@127.0.0.1/db"), "not a valid URL"),
        (forward("postgresql://me:12/hush@127.0.0.1/db"), "not a valid URL"),
        (forward("http://me:hush@/in"), "names no host"),
        (forward("http://"), "must be a postgresql://"),
        (forward("sqlite://history.db"), "sqlite:///relative"),
        (forward("sqlite:///:memory:"), "sqlite:///relative"),
        (forward("sqlite:///broker.db"), "own store"),
        (forward(FILE, table=""), "forwards.0..table"),
        (forward(FILE, topic="a/#/b"), "invalid topic"),
        (forward(FILE, columns=["a"]), "a table of strings"),
        (forward(FILE, columns={"a": 1}), "a table of strings"),
        (forward(FILE, columns={"a": "temperature"}), r'must be "{level}", "\$.field"'),
        (forward(FILE, columns={"a": "$.a[*]"}), "must be"),
        (forward(FILE, columns={"a": "{site}"}), "has no level {site}"),
        (forward(FILE, columns={"a": "$", "A": "$"}), "a name of its own"),
        (forward(FILE, headers={"Key": "hush"}), "empty for a database"),
        (forward("postgresql://127.0.0.1:1/db", table="x" * 64), "63 bytes"),
        (forward("oracle://127.0.0.1/db"), "use `routers`"),
        (forward(FILE, upsert="machine"), "use `routers`"),
        (forward(FILE, types={"payload": "float"}), "one of number"),
        (forward(FILE, types={"power": "number"}), "but the columns are"),
        (forward(FILE, time_zone="Berlin"), "Europe/Berlin"),
        (forward(FILE, exclude=["a/#/b"]), "in `exclude`"),
        (forward(HOOK + "/{machine}"), "would not be filled"),
        (forward(HOOK, headers={"Title": "{$.code}"}), "would not be filled"),
        (forward(HOOK, body={"text": "in {room}"}), "has no level {room}"),
        (forward(HOOK, body={"text": "in {machine"}), "write it twice"),
        (forward(HOOK, options={"sasl.password": "hush"}), "empty for a webhook; it applies to Kafka"),
        (forward(KAFKA, table="states"), "empty for Kafka; it applies to a database"),
        (forward(KAFKA, options={"sasl.password": ["hush"]}), "strings, numbers and booleans"),
        (forward(KAFKA, options={"sasl": {"password": "{secret}"}}), "secret_file"),
        (forward("influxdb://me:hush@127.0.0.1/db"), 'with format = "influx"'),
        (forward(HOOK, measurement="climate"), 'empty for a webhook; .* format = "influx"'),
        (forward(FILE, format="influx"), "left out for a database"),
        (INFLUX | {"columns": COLUMNS}, "empty for InfluxDB"),
        (INFLUX | {"to": f"{HOOK}?p=hush&precision=us"}, "remove `precision`"),
        (INFLUX | {"to": HOOK + "?db={machine}"}, "put the value in `tags`"),
        (INFLUX | {"measurement": "{machine}"}, "would not be filled"),
        (INFLUX | {"measurement": "#1"}, "start with #"),
        (INFLUX | {"fields": {"time": "$.time"}}, "reserves the name time"),
        (INFLUX | {"fields": {"a\nb": "$"}}, "without a control character"),
        (INFLUX | {"fields": {"topic": "$"}}, "both a tag and a field"),
        (INFLUX | {"fields": {"a": "$"}, "types": {"b": "text"}}, "but the fields are a"),
        (INFLUX | {"types": {"a": "json"}}, "one of number, integer, boolean, text"),
        (INFLUX | {"tags": {"id": "message_id"}}, "a series for each message"),
        (INFLUX | {"tags": {"topic": "'one'"}}, "keeps the devices apart"),
        (INFLUX | {"time": "now"}, "`time` must be"),
        (forward(HOOK, unfit="null"), "left out for a webhook"),
        (forward(HOOK, table="states"), "empty for a webhook"),
        (forward(HOOK, headers={"Bearer hush": ""}), "valid header names"),
        (forward(HOOK, headers={"Key": "hush\nHost: x"}), "one line"),
        (forward(HOOK + "{secret}"), "secret_file"),
        (forward(HOOK, secret_variable="hush"), "empty unless"),
        (forward(HOOK + "{secret}", secret_variable="hush"), "empty or missing"),
        (forward(HOOK + "{secret}", secret_variable="NO_SUCH"), "NO_SUCH is empty or missing"),
        (forward(HOOK + "{secret}", secret_file="missing"), "cannot be read"),
        (forward("{secret}", secret_variable="TOKEN"), "the secret must be a postgresql://"),
    ],
)
def test_mistake_is_named_without_its_secret(table, error, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TOKEN", "hush")
    with pytest.raises(ConfigError, match=error) as caught:
        Broker(from_table(Config, {"forwards": [table]}, "broker.toml"), store="broker.db")
    assert "hush" not in str(caught.value)


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"forwards": [forward(FILE), forward(HOOK)]}, "unique names"),
        ({"forwards": [forward(FILE)], "queues": {"enabled": False}}, "queues.enabled"),
        ({"routers": ["os:sep"]}, "expected a Router, got str"),
        ({"routers": ["no_such_module:router"]}, "cannot load router no_such_module:router"),
    ],
)
def test_conflicting_settings(settings, error):
    with pytest.raises(ConfigError, match=error):
        Broker(from_table(Config, settings, "broker.toml"))


def test_settings_can_be_written_and_read_again():
    tables = [
        forward(FILE, columns={"a b": '$["c"]'}),
        forward(HOOK, name="b", body={"a": [{"b": 1}, "c"]}, headers={"Key": "hush"}),
        forward(KAFKA, name="c", options={"sasl": {"password": "hush"}, "linger.ms": 5}),
    ]
    config = from_table(Config, {"forwards": tables}, "broker.toml")
    assert {from_text(format_settings(config), "copy.toml")} == {config}
    assert "hush" not in repr(config)


@pytest.mark.parametrize(
    ("module", "url", "extra"), [("sqlalchemy", FILE, "sql"), ("aiohttp", HOOK, "webhook")]
)
def test_missing_library_names_its_extra(module, url, extra):
    program = (
        f"import sys; sys.modules[{module!r}] = None; import broker; "
        f"broker.Broker(broker.Config(forwards=[broker.config.Forward(**{forward(url)})]))"
    )
    assert (
        f"`{extra}` extra"
        in subprocess.run([sys.executable, "-c", program], capture_output=True).stderr.decode()
    )


# ---- reloads


def test_reload_adds_changes_renames_and_removes_a_forward(sqlite, tmp_path):
    def rows():
        return [value for (value,) in sqlite.query("SELECT celsius FROM states ORDER BY rowid")]

    broken = forward(f"sqlite:///{tmp_path}/missing/history.db", columns=COLUMNS)
    working = forward(sqlite.url, columns=COLUMNS)
    with Plant(store={"path": str(tmp_path / "broker.db")}) as plant:
        assert plant.reload(broken).applied == ["forwards"]
        plant.send(1)
        with pytest.raises(ConfigError):
            plant.reload(working | {"topic": "#/a"})
        plant.send(2)
        assert plant.reload(working | {"topic": "plant/{machine}/#"}).warnings == []
        assert rows() == [1, 2]

        plant.reload(broken)
        plant.send(3)
        [warning] = plant.reload(working | {"name": "renamed"}).warnings
        assert f"1 messages stay in the queue {QUEUE}" in warning
        plant.send(4)
        assert asyncio.run(plant.broker.queues.move_backlog(QUEUE, QUEUE.replace("history", "renamed"))) == 1
        plant.wait_for_handlers()

        assert plant.reload().warnings == []
        plant.send(5)
        plant.wait(6)
        assert asyncio.run(plant.broker.queues.list()) == []
    assert rows() == [1, 2, 4, 3]


@pytest.mark.parametrize("has_store", [False, True])
def test_backlog_outlasts_a_restart(tmp_path, has_store):
    history = SqliteFile(tmp_path / "later/history.db")
    store = {"path": str(tmp_path / "broker.db") if has_store else ""}
    with Plant(forward(history.url, columns=COLUMNS), store=store) as plant:
        plant.send(1)
        plant.restart()
        history.path.parent.mkdir()
        plant.send(2)
        plant.wait()
    assert history.query("SELECT celsius FROM states ORDER BY rowid") == [(1,), (2,)]


def test_changed_forward_waits_for_the_running_request(webhook):
    may_answer = threading.Event()
    webhook.answer = lambda request: may_answer.wait(60) and 200
    with Plant(forward(f"{webhook.url}/old"), capacity={"grace_time": 60}) as plant:
        plant.publish("plant/press/state", "1", qos=1)
        wait_until(lambda: webhook.requests, "the request")
        reloading = threading.Thread(target=plant.reload, args=[forward(f"{webhook.url}/new")])
        reloading.start()
        wait_until(lambda: plant.broker.config.forwards[0].to.endswith("new"), "the reload")
        plant.publish("plant/press/state", "2", qos=1)
        may_answer.set()
        reloading.join()
    assert [(each.path, each.body["payload"]) for each in webhook.requests] == [("/old", 1), ("/new", 2)]


# ---- the daemon

SETTINGS = """
listen = "tcp://127.0.0.1:0"
routers = ["alarms.py:create"]
store.path = "broker.db"

[[forwards]]
name = "history"
topic = "alarms/#"
to = "sqlite:///data/history.db"
table = "alarms"

[[forwards]]
name = "locked"
topic = "plant/#"
to = "postgresql://me:{{secret}}@127.0.0.1:{port}/db"
secret_file = "password"
table = "states"
"""
ROUTER = """
from broker import Router
from limits import HOT

def create(broker):
    router = Router()

    @router.on("plant/{machine}")
    async def watch(machine: str, celsius: float):
        if celsius > HOT:
            await broker.publish(f"alarms/{machine}", "hot", qos=1)

    return router
"""


def test_daemon_checks_runs_and_backs_up_forwards_and_a_router(tmp_path):
    def run(*arguments):
        command = [sys.executable, "-m", "broker", *map(str, arguments)]
        done = subprocess.run(
            command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}, capture_output=True
        )
        assert done.returncode == 0, done.stderr
        return (done.stdout + done.stderr).decode()

    home = tmp_path / "home"
    (home / "data").mkdir(parents=True)
    files = {"broker.toml": SETTINGS.format(port=free_port()), "alarms.py": ROUTER, "limits.py": "HOT = 80"}
    for name, text in (files | {"password": "hush\n"}).items():
        (home / name).write_text(text)
    shown = run("check", home / "broker.toml")
    assert f"sends 'alarms/#' to the table alarms in {home}/data/history.db" in shown
    assert "is valid, but the forward locked would keep its messages" in shown
    assert 'overflow = "drop_oldest"' in shown
    assert not list((home / "data").iterdir())

    with daemon("-c", str(home / "broker.toml"), PYBROKER_STORE_PATH=str(home / "broker.db")) as server:
        server.port()
        shown += run("backup", "-c", home / "broker.toml", "saved.tar.gz")
    assert "history.db of the forward history is not included" in shown
    restored = tmp_path / "restored"
    run("restore", "saved.tar.gz", restored)
    home.rename(tmp_path / "gone")

    port = free_port()
    flags = ["-c", str(restored / "broker.toml"), "--http", str(port)]
    with daemon(*flags, PYBROKER_STORE_PATH=str(restored / "broker.db")) as server:
        single("plant/press", "90", 1, hostname="127.0.0.1", port=server.port(), client_id="press")
        history = SqliteFile(restored / "data/history.db")
        wait_until(lambda: history.query("SELECT * FROM sqlite_master"), "the table")
        assert wait_until(lambda: history.query("SELECT topic, payload FROM alarms"), "the row") == [
            ("alarms/press", "hot")
        ]
        wait_until(
            lambda: "Connection refused" in run("ctl", "-c", restored / "broker.toml", "status"),
            "the problem",
        )
        shown += run("ctl", "-c", restored / "broker.toml", "forwards")
        assert re.search(r"history +working +1 +0 +0 +0 +table alarms.*\nlocked +failing +0 +0 +1 ", shown)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for path in ("status", "installation", "queues"):
            shown += opener.open(f"http://127.0.0.1:{port}/api/v1/{path}").read().decode()
    assert "hush" not in shown


@pytest.mark.parametrize("page", ["forwards.md", "kafka.md"])
def test_examples_of_the_manual_state_overflow(page):
    examples = re.findall(
        r"\[\[forwards]]\n(.*?)```", (ROOT / "docs/operations" / page).read_text(), re.DOTALL
    )
    assert examples and all("\noverflow = " in each for each in examples)


def test_router_of_the_manual_keeps_the_latest_values(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    manual = (ROOT / "docs/operations/forwards.md").read_text()
    (tmp_path / "latest.py").write_text(re.search(r"# latest.py\n(.*?)```", manual, re.DOTALL)[1])
    with Plant(routers=["latest.py:router"]) as plant:
        for machine, celsius in [("press", "1"), ("lathe", "5"), ("press", "2"), ("press", "-127")]:
            plant.publish(f"plant/{machine}/celsius", celsius, qos=1)
        plant.wait_for_handlers()
    rows = SqliteFile(tmp_path / "latest.db").query("SELECT machine, celsius FROM latest")
    assert dict(rows) == {"press": 2, "lathe": 5}

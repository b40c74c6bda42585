"""Everything that deletes or replaces lasting data leaves a stranger's data alone.

Each row puts that data in place, runs a command twice, and runs it once more from another folder.
In a command, `@` stands for the relative path to the data's folder.
"""

import asyncio
import io
import os
import re
import socket
import sqlite3
import struct
import subprocess
import sys
from contextlib import ExitStack, closing
from functools import cached_property
from pathlib import Path

import pytest
import redis
import trustme

from broker import Broker, BrokerError
from broker.cli.main import main
from broker.config.loading import load
from tests.broadcast.servers import Consul
from tests.support.nats import NatsServer, Process, find_server
from tests.support.ports import free_port
from tests.support.tools import require_tool
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
TEXT = b"The only copy of my notes.\n"
EMPTY_MOSQUITTO_DB = b"\x00\xb5\x00mosquitto db" + struct.pack("!4I8xBB6x", 0, 6, 1, 16, 1, 8)
OK = None
STREAM = "__anycable__"


class Scene:
    """A folder, and the servers that a row asks for."""

    def __init__(self, root, cleanup, monkeypatch, capfd):
        self.root = root
        self.folder = root / "site"
        self.folder.mkdir()
        self.cleanup = cleanup
        self.monkeypatch = monkeypatch
        self.capfd = capfd
        self.while_running = lambda broker: asyncio.sleep(0)

    def start_nats(self):
        port = free_port()
        config = f'listen: 127.0.0.1:{port}\njetstream {{ store_dir: "{self.root}/{port}" }}'
        server = NatsServer(find_server(), self.root, str(port), config)
        self.cleanup.callback(server.kill)
        return server

    @cached_property
    def nats(self):
        return self.start_nats()

    @property
    def node(self):
        return node_options(self.nats)

    @cached_property
    def consul(self):
        return self.cleanup.enter_context(Consul(self.root))

    @cached_property
    def redis_url(self):
        port = str(free_port())
        command = [require_tool("redis-server"), "--bind", "127.0.0.1", "--port", port, "--save", ""]
        server = Process(command, self.root / "redis.log", cwd=self.root)
        self.cleanup.callback(server.kill)
        server.wait_for_log("Ready to accept")
        return f"redis://127.0.0.1:{port}"

    def run(self, command):
        """Return the error, or OK. Besides those of `pybroker`, the command `embed` runs a `Broker`."""
        words = command.format(self).replace("@", os.path.relpath(self.folder) + "/").split()
        if words[0] == "embed":
            return asyncio.run(self._embed([word.removeprefix("--set=") for word in words[1:]]))
        if words[0] == "serve":
            return self._serve(words)
        self.monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"a new password\n")))
        status = main(words)
        output = self.capfd.readouterr()
        return output.err + output.out if status else OK

    async def _embed(self, sets):
        try:
            async with Broker(load(environ={}, sets=["listen=tcp://127.0.0.1:0", *sets])) as broker:
                await broker.publish("state", b"on", qos=1, retain=True)
                await self.while_running(broker)
        except (BrokerError, OSError) as error:
            return str(error)
        return OK

    def _serve(self, words):
        command = [sys.executable, "-m", "broker", *words, "--port=0"]
        addresses = self.root / "addresses"  # appears when the daemon is ready
        addresses.unlink(missing_ok=True)
        env = os.environ | {"PYTHONPATH": str(ROOT), "PYBROKER_ADDRESS_FILE": str(addresses)}
        daemon = Process(command, self.root / "daemon.log", env=env, stdin=subprocess.DEVNULL)
        self.cleanup.callback(daemon.kill)
        wait_until(lambda: addresses.exists() or not daemon.is_running)
        return daemon.log if daemon.stop() else OK


def node_options(server):
    return f"--set=cluster.engine=nats --set=cluster.servers={server.url} --set=cluster.log_bytes=4MiB"


# ---- Preparations. Those that place a stranger's data return a function that reads it.


def after(command):
    def prepare(scene):
        assert scene.run(command) is OK

    return prepare


def watch(*names):
    def prepare(scene):
        paths = [scene.folder / name for name in names]
        return lambda: [path.exists() and (path.read_bytes(), path.stat().st_mode) for path in paths]

    return prepare


def file(name, data=TEXT):
    def prepare(scene):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(data)
        return watch(name)(scene)

    return prepare


def first_lines(name, data=TEXT):
    """A file to which the command may append."""

    def prepare(scene):
        Path(name).write_bytes(data)
        return lambda: (scene.folder / name).read_bytes()[: len(data)]

    return prepare


def link(name):
    def prepare(scene):
        Path(name).symlink_to("notes")
        return file("notes")(scene)

    return prepare


def database(name, journal_mode="DELETE"):
    def prepare(scene):
        Path(name).unlink(missing_ok=True)
        with closing(sqlite3.connect(name)) as db:
            db.execute(f"PRAGMA journal_mode = {journal_mode}")
            db.executescript("CREATE TABLE message (text); INSERT INTO message VALUES ('mine')")
        return watch(name)(scene)

    return prepare


def other_certificate(scene):
    issued = trustme.CA().issue_cert("mqtt.example.org")
    issued.cert_chain_pems[0].write_to_path("server.pem")
    issued.private_key_pem.write_to_path("server.key")
    return watch("server.pem", "server.key")(scene)


def unix_socket(name, kind=socket.SOCK_STREAM):
    def prepare(scene):
        server = scene.cleanup.enter_context(socket.socket(socket.AF_UNIX, kind))
        server.bind(name)
        if kind == socket.SOCK_STREAM:
            server.listen()
        return lambda: (scene.folder / name).stat().st_ino

    return prepare


def store_removed_while_running(scene):
    async def remove(broker):
        path = scene.folder / "db"
        path.unlink()
        async with asyncio.timeout(30):
            while not path.exists():
                await broker.publish("state", b"off", qos=1, retain=True)
                await asyncio.sleep(0.01)

    scene.while_running = remove


def all_streams(scene):
    def read():
        streams = scene.nats.api("STREAM.LIST")["streams"]
        return [(each["config"], each["created"], each["state"]["messages"]) for each in streams]

    return read


def stream(name, subject):
    def prepare(scene):
        def read():
            info = scene.nats.api(f"STREAM.INFO.{name}")
            return info.get("config"), info.get("state", {}).get("messages")

        assert "error" not in scene.nats.api(f"STREAM.CREATE.{name}", name=name, subjects=[subject])
        with socket.create_connection(scene.nats.address) as connection:
            connection.sendall(f"CONNECT {{}}\r\nPUB {subject.replace('>', 'x')} 4\r\nmine\r\n".encode())
            wait_until(lambda: read()[1] == 1)
        return read

    return prepare


def cluster_backup(scene):
    options = node_options(scene.start_nats())
    assert scene.run(f"embed {options}") is OK
    assert scene.run(f"cluster backup @saved {options}") is OK


def consul_keys(*names):
    def prepare(scene):
        scene.consul.put(dict.fromkeys(names, "mine"))
        return lambda: [scene.consul.get(name) for name in names]

    return prepare


def redis_entry(fields, *other_groups):
    def prepare(scene):
        client = scene.cleanup.enter_context(redis.Redis.from_url(scene.redis_url))
        for group in ("bx", *other_groups):
            client.xgroup_create(STREAM, group, mkstream=True)
        entry_id = client.xadd(STREAM, fields)

        def is_handled():
            (group,) = (each for each in client.xinfo_groups(STREAM) if each["name"] == b"bx")
            return (group["last-delivered-id"], group["pending"]) == (entry_id, 0)

        scene.while_running = lambda broker: asyncio.to_thread(wait_until, is_handled)
        return lambda: client.xrange(STREAM)

    return prepare


# ---- The table


def row(name, command, preparations, *outcomes):
    """*outcomes* are OK or the pattern of an error: for the first run, and for the others if they differ."""
    is_slow = "{" in command or command.startswith(("serve", "init", "backup", "restore"))
    marks = [pytest.mark.full] if is_slow else []
    return pytest.param(command, preparations, outcomes[0], outcomes[-1], id=name, marks=marks)


START = "embed store.path=@db"
STORE = after(START)
IMPORT = f"{START} store.import_from=@mosquitto.db"
MOSQUITTO = file("mosquitto.db", EMPTY_MOSQUITTO_DB)
LOG = "embed message_log.path=@log message_log.retention_hard=1 message_log.also=program"
OPEN = "log/v1/open/kind=messages"
OLD = "log/v1/closed/kind=messages/date=2020-01-01/hour=00"
SEGMENT = f"{1:010}.{0:020}"
CLOSED = f"{SEGMENT}-{0:020}.00000000.jsonl"
UNIX = "embed listen=unix:@sock"
SERVE = "serve --set=store.path=@db"
PASSWD = "passwd --iterations=1000 @users ann"
INSTALLED = [after("init @own"), after("embed store.path=@own/broker.db")]
BACKUP = "backup @saved -c @own/broker.toml"
NODE = "embed {0.node}"
BQ = "--consul={0.consul.url}"
CABLE = "embed listen=ws://127.0.0.1:0 cable.enabled=true cable.redis_url={0.redis_url}"
NO_STORE = "not a pybroker store"
EXISTS = "already (exists|has)"
CLUSTER_COMMANDS = {
    "node": (NODE, []),
    "cluster import": ("cluster import @db {0.node}", [STORE]),
    "cluster restore": ("cluster restore @saved {0.node}", [cluster_backup]),
    "cluster resize": ("cluster resize {0.node}", []),
    "cluster backup": ("cluster backup @new {0.node}", []),
}


def expired_segment(scene):
    """Shows that retention has run."""
    path = scene.folder / OLD / f"broker.{CLOSED}"
    path.write_bytes(b"")
    scene.while_running = lambda broker: asyncio.to_thread(wait_until, lambda: not path.exists())


ROWS = [
    row("store: text", START, [file("db")], "not a database"),
    row("store: SQLite", START, [database("db")], NO_STORE),
    row("store: SQLite with WAL", START, [database("db", "WAL")], NO_STORE),
    row("store: lock", START, [file("db-lock")], OK),
    row("store: linked lock", START, [link("db-lock")], OK),
    row("store: reserve", START, [database("db-reserve")], "db-reserve: contains data"),
    row("store: rescue", START, [database("db-rescue"), store_removed_while_running], OK),
    *(
        row(f"store {words.split()[0]}: SQLite", f"store {words}", [database("db")], NO_STORE)
        for words in ("verify @db", "dump @db", "compact @db", "backup @db @new", "salvage @db @new")
    ),
    row("store compact: reserve", "store compact @db", [STORE, database("db-reserve")], "contains data"),
    *(
        row(f"store {action}: {name}", f"store {action} @db @{target}", [STORE, data], first, later)
        for action in ("backup", "salvage")
        for name, target, data, first, later in [
            ("target", "new", file("new"), EXISTS, EXISTS),
            ("link", "new", link("new"), EXISTS, EXISTS),
            ("WAL", "new", file("new-wal"), EXISTS, EXISTS),
            ("journal", "new", file("new-journal"), EXISTS, EXISTS),
            ("part", "new", file("new-part"), OK, EXISTS),
            ("side file as target", "db-journal", watch("db"), "needs this name", "needs this name"),
        ]
    ),
    row(
        "store salvage: source",
        "store salvage @db-part @db",
        [after(f"{START}-part"), watch("db-part")],
        OK,
        EXISTS,
    ),
    row("mosquitto.db: part", IMPORT, [MOSQUITTO, file("db-part")], OK),
    row("mosquitto.db: SQLite", IMPORT, [MOSQUITTO, database("db")], NO_STORE),
    row("mosquitto.db: as store", f"{IMPORT} store.path=@mosquitto.db", [MOSQUITTO], "mosquitto.db"),
    row(
        "import-mosquitto",
        "import-mosquitto @conf",
        [file("conf", b"persistence true\n"), file("broker.toml"), MOSQUITTO],
        OK,
    ),
    row(
        "import-mosquitto: output",
        "import-mosquitto @conf --output @broker.toml",
        [file("conf", b"persistence true\n"), file("broker.toml")],
        "already has broker.toml",
    ),
    row("passwd: other users", PASSWD, [first_lines("users", b"# staff\nanna:$7$1$YQ==$YQ==\n")], OK),
    row("passwd: ACL", PASSWD, [file("users", b"user ann\ntopic deny #\n")], "not a password file"),
    row("passwd: accounts", PASSWD, [file("users", b"ann:x:1:1::/:/bin/sh\n")], "not a password file"),
    row("passwd: SQLite", PASSWD, [database("users")], "users"),
    row("message log: file", LOG, [file("log")], "message_log.path"),
    row("message log: lock", LOG, [file("log/v1/lock.broker")], OK),
    row("message log: recovery", LOG, [file(f"{OPEN}/broker.tar.gz.part"), file(f"{OPEN}/b.{SEGMENT}")], OK),
    row(
        "message log: retention",
        LOG,
        [file(f"{OLD}/broker.jsonl"), file(f"{OLD}/b.{CLOSED}"), expired_segment],
        OK,
    ),
    row("listener: file", UNIX, [file("sock")], "not a socket"),
    row("listener: socket", UNIX, [unix_socket("sock")], "another process"),
    row("listener: datagram socket", UNIX, [unix_socket("sock", socket.SOCK_DGRAM)], "sock"),
    row("serve: SQLite", SERVE, [database("db")], NO_STORE),
    row("serve: log file", f"{SERVE} --set=log.file=@out", [first_lines("out")], OK),
    row("serve: file as control socket", SERVE, [file("db-ctl")], OK),
    row("serve: control socket", SERVE, [unix_socket("db-ctl")], OK),
    row("init: other files", "init @", [file("notes")], OK, EXISTS),
    *(
        row(f"init: {name}", "init @", [file(name)], EXISTS)
        for name in ("broker.toml", "passwords", "rules.acl", "server.key")
    ),
    row("init --renew", "init --renew @", [file("server.pem"), file("server.key")], "no broker.toml"),
    row("init --renew: other issuer", "init --renew @", [after("init @"), other_certificate], "authority"),
    row("backup: target", BACKUP, [*INSTALLED, file("saved")], EXISTS),
    row("backup: part", BACKUP, [*INSTALLED, file("saved-part")], OK, EXISTS),
    row("restore: other files", "restore @saved @", [*INSTALLED, after(BACKUP), file("notes")], OK, EXISTS),
    *(
        row(f"restore: {name}", "restore @saved @", [*INSTALLED, after(BACKUP), file(name)], EXISTS)
        for name in ("broker.toml", "broker.db", "broker.db-wal")
    ),
    *(
        row(
            f"{action}: {name} on {subject}",
            command,
            [*own, stream(name, subject), all_streams],
            "not belong",
        )
        for action, (command, own) in CLUSTER_COMMANDS.items()
        for name, subject in [("MQ_STATE", "orders"), ("MQ_LOG", "mq.log"), ("MQ_LOG", "a.unfinished.b.c")]
    ),
    row("node: other stream", NODE, [stream("ORDERS", "orders")], OK),
    row("node: same subjects", NODE, [stream("ORDERS", "mq.>")], "cluster.prefix"),
    row(
        "cluster import: other stream",
        "cluster import @db {0.node}",
        [STORE, watch("db"), stream("ORDERS", "orders")],
        OK,
        "with data",
    ),
    row(
        "cluster restore: other cluster",
        "cluster restore @saved {0.node}",
        [cluster_backup, after(NODE), all_streams],
        "with data",
    ),
    *(
        row(
            f"cluster backup: {name}",
            "cluster backup @ {0.node}",
            [after(NODE), file(name)],
            "already contains",
        )
        for name in ("notes", "backup.json", "MQ_LOG.snapshot")
    ),
    row("bq publish: messages", f"bq publish 1 {BQ}", [consul_keys("bq/1", "bq/notes")], OK),
    row("bq publish: counter", f"bq publish 1 {BQ}", [consul_keys("epoch")], "epoch"),
    row("bq trim", f"bq trim --keep=0 {BQ}", [consul_keys("bq/1", "bq/2", "bq/notes")], OK),
    row(
        "bq follow: mark",
        f"bq follow --node=a --count=1 {BQ}",
        [consul_keys("bq-delivered/a")],
        "delivered/a",
    ),
    row(
        "bq follow: lock",
        f"bq follow --node=a --count=1 {BQ}",
        [after(f"bq publish 1 {BQ}"), consul_keys("bq-receiver/a")],
        "receiver/a",
    ),
    row("bq forget", f"bq forget a {BQ}", [consul_keys("bq-delivered/ab", "bq-delivered/a/b")], OK),
    row("Redis: other entry", CABLE, [redis_entry({"order": "17"})], OK),
    row("Redis: other group", CABLE, [redis_entry({"payload": '{"stream":"s","data":"1"}'}, "audit")], OK),
]


@pytest.fixture
def scene(tmp_path, monkeypatch, capfd):
    for name in list(os.environ):
        if name.startswith("CONSUL_"):
            monkeypatch.delenv(name)
    with ExitStack() as cleanup:
        yield Scene(tmp_path, cleanup, monkeypatch, capfd)


@pytest.mark.parametrize(("command", "preparations", "first", "later"), ROWS)
def test_foreign_data_is_unchanged(scene, monkeypatch, command, preparations, first, later):
    elsewhere = scene.root / "elsewhere"
    elsewhere.mkdir()
    monkeypatch.chdir(scene.folder)
    readers = [read for prepare in preparations if (read := prepare(scene))]
    before = [read() for read in readers]
    assert before
    for folder, expected in [(scene.folder, first), (scene.folder, later), (elsewhere, later)]:
        monkeypatch.chdir(folder)
        error = scene.run(command)
        assert [read() for read in readers] == before, f"the data has changed; error: {error}"
        assert error is OK if expected is OK else re.search(expected, error or ""), error or "no error"
    assert not list(elsewhere.iterdir())

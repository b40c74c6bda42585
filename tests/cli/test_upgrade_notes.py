"""`pybroker check` names each change since the previous release that the settings show."""

import sqlite3
import sys
from contextlib import closing
from itertools import takewhile
from pathlib import Path

import pytest

from broker import Broker
from broker.cli.main import main
from broker.store.schema import FORMAT
from tests.auth.support import PASSWORDS, write_users
from tests.auth.tokens import SETTINGS as TOKENS
from tests.support.peer import run_async
from tests.support.ports import free_port

HEADING = "if you upgrade from 0.15.0"
ABSENT = f"127.0.0.1:{free_port()}"
HOOKS = """\
from broker import HookBase, LoginHook
class Gate(HookBase):
    def on_connect(self, client, packet): return packet.password == b"secret"
class Login(LoginHook):
    def authenticate(self, client, packet): return client.user_name == "guest"
class Fence(HookBase):
    def on_publish(self, client, message): return message.topic_name == "a"
"""
GATE = 'hooks = ["upgraded_hooks.py:Gate"]\n'
LOGIN = 'hooks = ["upgraded_hooks.py:Login"]\n'
FENCED = 'hooks = ["upgraded_hooks.py:Login", "upgraded_hooks.py:Fence"]\n'
OPEN = 'auth.anonymous = "everywhere"\n'
RULES = 'acl.file = "rules.acl"\n'
HTTP = 'http.listen = "127.0.0.1:0"\n'
TOKEN = f'http.token = "{"t" * 20}"\n'
CABLE = 'listen = ["ws://127.0.0.1:0"]\ncable.enabled = true\n'
VISITORS = CABLE + "cable.anonymous = true\n"
APPLICATION = CABLE + f'cable.rpc_url = "http://{ABSENT}/"\n'
LOG = 'message_log.path = "log"\n'
FORWARD = '[[forwards]]\nname = "out"\ntopic = "a"\n'
WEBHOOK = FORWARD + f'to = "http://{ABSENT}/"\n'
INFLUX = FORWARD + f'to = "http://{ABSENT}/write?db=a"\nformat = "influx"\n'
TABLE = FORWARD + 'to = "sqlite:///out.db"\ntable = "t"\n'
COLUMNS = TABLE + 'columns = { at = "$.at" }\n'
BRIDGE = f'[[bridges]]\nname = "up"\naddress = "tcp://{ABSENT}"\ntopics = [{{ filter = "#" }}]\n'
SERVERS = [f"nats://127.0.0.1:{free_port()}" for _ in range(3)]
CLUSTER = f'cluster.engine = "nats"\ncluster.servers = {SERVERS}\n'

# The words of a note, settings that need it, and similar ones that do not.
NOTES = [
    ("Gate.on_connect can only refuse", GATE, GATE + PASSWORDS),
    ("without a password", LOGIN, LOGIN + OPEN),
    ("on their listener", LOGIN, PASSWORDS),  # at the top level, it would open other listeners too
    ("Response Topic", FENCED, LOGIN),
    ("without `acl`", TOKENS, PASSWORDS),
    ("milliseconds", TOKENS, PASSWORDS),
    ("line 2", TOKENS + RULES, PASSWORDS + RULES),
    ("need http.token", HTTP + PASSWORDS, HTTP),
    ("need http.token", HTTP + TOKEN, HTTP + TOKEN + "http.trust_loopback = false\n"),
    ("/metrics", HTTP + TOKEN, HTTP + PASSWORDS),
    ("cable.broadcast_key", CABLE + 'cable.api_key = "key"\n', CABLE),
    ("cable.api_key", APPLICATION, CABLE + 'cable.secret = "secret"\n'),
    ("unsigned stream names", VISITORS, VISITORS + 'cable.public_streams = "never"\n'),
    ("anonymous MQTT clients", VISITORS, VISITORS + PASSWORDS),
    ("websocket.origins", APPLICATION, APPLICATION + 'websocket.origins = ["https://a.example"]\n'),
    ("Redis", CABLE + f'cable.redis_url = "redis://{ABSENT}"\n', CABLE),
    ("message_log.fsync", LOG, LOG + 'message_log.fsync = "interval"\n'),
    ("message_log.topics_out", LOG, LOG + 'message_log.also = ["wills", "program"]\n'),
    ("on_302", WEBHOOK, WEBHOOK + 'on_302 = "done"\n'),
    ("time_zone", COLUMNS, COLUMNS + 'time_zone = "UTC"\n'),
    ("time_zone", INFLUX + 'time = "$.at"\n', TABLE),
    ("booleans", INFLUX, INFLUX + 'fields = { a = "$.a" }\n'),
    ("a stop waits", 'store.path = ":memory:"\n' + WEBHOOK, WEBHOOK),
    ("bridge up", BRIDGE, ""),
    ("cluster.replicas", CLUSTER, CLUSTER + "cluster.replicas = 1\n"),
    ("store.on_failure", "", 'store.on_failure = "memory"\n'),
    (f"format {FORMAT}", "", 'store.path = ":memory:"\n'),
    ("queues.maximum_age", "", 'queues.maximum_age = "7d"\n'),
    ("queues.overflow", "", 'queues.overflow = "drop_oldest"\n'),
    ("session_expiry_interval", "", 'limits.session_expiry_interval = "7d"\n'),
    ("session_expiry_interval", 'limits.session_expiry_interval = "30d"\n', 'store.path = "new.db"\n'),
    ("limits.maximum_subscriptions", "", "limits.maximum_subscriptions = 10000\n"),
    ("protocol.overlap", "", 'protocol.overlap = "merge"\n'),
]


@pytest.fixture(autouse=True)
def installation(tmp_path, monkeypatch):
    """Make a folder whose store has the previous format."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path[:])
    monkeypatch.delenv("PYBROKER_STORE_PATH", raising=False)
    write_users("ann")
    Path("upgraded_hooks.py").write_text(HOOKS)
    Path("rules.acl").write_text("pattern read a\npattern deny locks/#\n")
    start_broker()
    with closing(sqlite3.connect("broker.db")) as store:
        store.execute(f"PRAGMA user_version = {FORMAT - 1}")
    yield
    sys.modules.pop("upgraded_hooks", None)


@run_async
async def start_broker():
    async with Broker(listen="tcp://127.0.0.1:0", store="broker.db"):
        pass


def check(settings, capsys, status=0):
    """Return the notes."""
    store = "" if "store.path" in settings or CLUSTER in settings else 'store.path = "broker.db"\n'
    Path("broker.toml").write_text(store + settings)
    assert main(["check", "broker.toml"]) == status
    lines = capsys.readouterr().out.partition(HEADING)[2].splitlines()
    return "\n".join(takewhile(lambda line: line.startswith("  "), lines[1:]))


@pytest.mark.parametrize(("words", "affected", "unaffected"), NOTES, ids=[each[0] for each in NOTES])
def test_note_appears_only_where_it_applies(words, affected, unaffected, capsys):
    store = Path("broker.db").read_bytes()
    assert words in check(affected, capsys)
    assert words not in check(unaffected, capsys)
    assert Path("broker.db").read_bytes() == store


def test_notes_also_accompany_settings_that_stop_the_start(capsys):
    assert "milliseconds" in check(TOKENS + PASSWORDS, capsys, status=2)


def test_notes_end_with_the_upgrade(capsys):
    start_broker()
    assert check(TOKENS + LOG, capsys) == ""


def test_settings_whose_store_is_elsewhere_get_the_notes_on_their_features(capsys):
    assert "milliseconds" in check(TOKENS + 'store.path = "new.db"\n', capsys)
    assert check('store.path = "new.db"\n', capsys) == ""

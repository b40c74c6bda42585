"""A client that is left without any right is refused, and keeps its messages."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from broker import AclFile, Permissions
from broker.auth.hashes import hash_pbkdf2
from broker.cli.main import main
from broker.packet.packets import Publish
from tests.auth.support import PASSWORDS, REFUSED, connected, finish_rechecks, login, make_broker, paho_client
from tests.auth.test_token_rules import rule
from tests.auth.tokens import SETTINGS as TOKENS
from tests.auth.tokens import token
from tests.support.peer import Peer, run_async

FILE = 'acl.file = "rules.acl"\n'
STORE = 'store.path = "broker.db"\n'
SQL = """
auth.sql.url = "sqlite:///users.db"
auth.sql.user_query = "SELECT hash FROM people WHERE name = $1"
auth.sql.acl_query = "SELECT topic FROM grants WHERE name = $1"
"""
RESUME = {"client_id": "dev", "clean_start": False, "properties": {"session_expiry_interval": 600}}
OWN = {"all": ["d/cy/#"]}


def execute(script):
    with closing(sqlite3.connect("users.db")) as database:
        database.executescript(script)


def create_user():
    execute(
        f"CREATE TABLE people AS SELECT 'cy' AS name, '{hash_pbkdf2(b'secret', 1)}' AS hash;"
        "CREATE TABLE grants AS SELECT 'cy' AS name, 'd/cy/#' AS topic"
    )


@pytest.mark.parametrize("client_id", ["dev", ""])
@pytest.mark.parametrize(
    ("acl", "rules", "is_admitted"),
    [
        (OWN, "pattern deny #\nuser hub\ntopic #", False),
        (OWN, "pattern deny d/%u/#\npattern news", False),
        (OWN, "user cy\ntopic deny d/#", False),
        ([rule("allow", "all", "d/#")], "pattern deny #\npattern news", False),
        ([rule("deny", "all", "d/#"), rule("allow", "all", "d/cy")], "", False),
        ([rule("deny", "all", "d/cy"), rule("allow", "all", "d/${username}")], "", False),
        ([rule("deny", "all", "d/+"), rule("allow", "all", "d/#")], "", True),
        ([rule("allow", "all", "d/cy"), rule("deny", "all", "#")], "", True),
        ([], "user hub\ntopic #", False),
        (None, "user cy\ntopic d/cy\ntopic deny #", False),
        (OWN, "pattern deny #\nuser cy\ntopic read d/cy/1", True),
        (OWN, "pattern deny d/cy/+", True),
        (OWN, "pattern deny d/cy/+/#", True),
        ({"sub": ["$SYS/#"]}, "pattern deny #", True),
        ({"pub": ["d/%c"]}, "pattern deny locks/#", True),
        ([rule("deny", "publish", "#"), rule("allow", "all", "d/+")], "", True),
        ([rule("allow", "all", "d")], "pattern deny d\npattern %c/news", True),
        ([], "pattern read news", True),
        (None, "pattern write d/%c", True),
    ],
)
@run_async
async def test_token_is_refused_only_if_no_topic_is_left(acl, rules, is_admitted, client_id):
    Path("rules.acl").write_text(rules)
    async with make_broker(TOKENS + FILE, "memory:") as broker:
        connack = await Peer(broker).connect(client_id, user_name="", password=token(acl=acl).encode())
        assert connack.reason_code == (0 if is_admitted else REFUSED)


def by_token():
    return make_broker(STORE + FILE + TOKENS), token(acl=OWN)


def by_token_and_hook():
    return make_broker(STORE + TOKENS, hooks=[AclFile("rules.acl")]), token(acl=OWN)


def by_database():
    if not Path("users.db").exists():
        create_user()
    return make_broker(STORE + FILE + SQL), "secret"


def by_function():
    broker = make_broker(STORE + FILE)
    broker.login(lambda user_name, password: Permissions(subscribe="d/cy/#"))
    return broker, "secret"


def by_password():
    Path("passwords").write_text(f"cy:{hash_pbkdf2(b'secret', 1)}\n")
    return make_broker(STORE + FILE + PASSWORDS), "secret"


@pytest.mark.parametrize("make", [by_token, by_token_and_hook, by_database, by_function, by_password])
@run_async
async def test_client_under_a_default_denial_keeps_its_messages(make, caplog):
    Path("rules.acl").write_text("pattern readwrite #\n")
    broker, password = make()
    async with broker:
        async with paho_client(broker, "dev", "cy", password, filters=["d/cy/#"]):
            pass
        await broker.publish("d/cy/1", b"kept", qos=1)
    Path("rules.acl").write_text("pattern deny #\nuser hub\ntopic readwrite #\n")
    async with make()[0] as broker:
        assert await login(broker, "cy", password, **RESUME) == REFUSED
        assert "grants no topics" in caplog.text and "line 1 of" in caplog.text
        Path("rules.acl").write_text("pattern readwrite #\n")
        await broker.reload()
        async with connected(broker, "cy", password, **RESUME) as client:
            assert (await client.expect(Publish)).payload == b"kept"


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("change", ["rows", "reload", "command"])
@run_async
async def test_sql_user_that_loses_every_topic_keeps_its_messages(change, is_connected):
    Path("rules.acl").write_text("")
    broker, password = by_database()
    async with broker:
        async with connected(broker, "cy", password, **RESUME) as client:
            await client.subscribe("d/cy/#", qos=1)
            await broker.publish("d/cy/1", b"kept", qos=1)
            await client.expect(Publish)
            if not is_connected:
                await broker.disconnect("dev")
            if change == "command":
                await broker.set_rules("cy", ["deny #"])
            else:
                execute("DELETE FROM grants" if change == "rows" else "")
                Path("rules.acl").write_text("pattern deny #" if change == "reload" else "")
                await broker.reload()
                await finish_rechecks(broker)
            assert not is_connected or await client.ping() == REFUSED
        assert await login(broker, "cy", password, **RESUME) == REFUSED
        execute("INSERT INTO grants VALUES ('cy', 'd/cy/#')")
        Path("rules.acl").write_text("")
        await broker.reload()
        async with connected(broker, "cy", password, **RESUME) as client:
            assert (await client.expect(Publish)).payload == b"kept"


@pytest.mark.parametrize(
    ("permissions", "expected"),
    [(Permissions(), REFUSED), (Permissions(publish="a"), "cy"), (Permissions(subscribe="$SYS/#"), "cy")],
)
@run_async
async def test_login_function_must_grant_a_topic(permissions, expected):
    broker = make_broker("")
    broker.login(lambda user_name, password: permissions)
    async with broker:
        assert await login(broker, "cy", "secret") == expected


@run_async
async def test_user_without_rules_or_waiting_messages_may_connect():
    """Health checks use such a user, and the dashboard shows a new one which topics it lacks."""
    Path("rules.acl").write_text("user bob\ntopic #\n")
    async with make_broker(FILE + PASSWORDS) as broker:
        assert await login(broker, "ann", "ann-secret", **RESUME) == "ann"
        assert await login(broker, "ann", "ann-secret", **RESUME) == "ann"


@pytest.mark.parametrize(
    ("settings", "line", "warns"),
    [
        (TOKENS, "pattern deny #", True),
        (TOKENS, "pattern deny locks/#", False),
        (PASSWORDS, "pattern deny #", False),
    ],
)
def test_check_names_a_default_denial_that_overrides_every_login(settings, line, warns, capsys, caplog):
    Path("rules.acl").write_text(f"{line}\nuser ann\ntopic news\n")
    Path("broker.toml").write_text(FILE + settings)
    assert main(["check", "broker.toml"]) == 0
    assert ("denies every topic" in capsys.readouterr().err + caplog.text) == warns

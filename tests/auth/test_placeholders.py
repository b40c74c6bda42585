"""What each kind of rule makes of a user name or ClientID with special characters."""

from pathlib import Path

import pytest

from broker.auth.hashes import hash_pbkdf2
from tests.auth.support import PASSWORDS, REFUSED, connected, login, make_broker
from tests.dynamic_security.support import role, user, write_file
from tests.support.peer import run_async

KINDS = ("ACL file", "EMQX's rules", "SQL filters", "dynamic security")
PATTERNS = ("dev/@/#", "@/top", "part/x-@", "common")  # @ is the placeholder
# A name, a topic, and the kinds that let the client publish to it.
CASES = [
    ("lamp", "dev/lamp/set", KINDS),
    ("lamp", "dev/door/set", ()),
    ("lamp", "lamp/top", KINDS),
    ("lamp", "part/x-lamp", KINDS[:3]),
    ("lamp/set", "dev/lamp/set", KINDS[:2]),
    ("lamp/set", "dev/lamp/other", ()),
    ("+", "dev/lamp/set", ()),
    ("+", "lamp/top", ()),
    ("#", "dev/lamp/set", ()),
    ("lamp/#", "dev/lamp/set", ()),
    ("$lamp", "dev/$lamp/set", KINDS),
    ("$queue", "$queue/top", ()),
]
TULIP = hash_pbkdf2(b"tulip", 1)


def write_rules(kind, placeholder, names):
    """Return the settings."""
    if kind == "EMQX's rules":
        placeholder = {"%u": "${username}", "%c": "${clientid}"}[placeholder]
    patterns = [each.replace("@", placeholder) for each in PATTERNS]
    if kind == "ACL file":
        Path("passwords").write_text("".join(f"{name}:{TULIP}\n" for name in names))
        Path("rules").write_text("".join(f"pattern {each}\n" for each in patterns))
        return PASSWORDS + 'acl.file = "rules"'
    if kind == "dynamic security":
        own = role("own", *(("publishClientSend", each) for each in patterns))
        write_file("security.json", [user(name, "own") for name in names], [own])
        return 'dynamic_security.file = "security.json"'
    Path("users.db").touch()
    more = ", 'allow' AS permission, 'all' AS action" if kind == "EMQX's rules" else ""
    query = " UNION ".join(f"SELECT '{each}' AS topic{more}" for each in patterns)
    return f"""
        [auth.sql]
        url = "sqlite:///users.db"
        user_query = "SELECT '{TULIP}', $1"
        acl_query = "{query}"
    """


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("placeholder", ["%u", "%c"])
@run_async
async def test_special_characters_in_a_name(kind, placeholder):
    async with make_broker(write_rules(kind, placeholder, {"ann", *(case[0] for case in CASES)})) as broker:
        for number, (name, topic, kinds) in enumerate(CASES):
            user_name, client_id = (name, f"c{number}") if placeholder == "%u" else ("ann", name)
            if (kind, user_name) == ("ACL file", "#"):  # a comment in the password file
                continue
            async with connected(broker, user_name, "tulip", client_id=client_id) as client:
                assert client.result == user_name
                assert (await client.publish(topic, b"x", qos=1) < 0x80) == (kind in kinds), (name, topic)


@pytest.mark.parametrize("columns", ["", ", 'allow' AS permission, 'all' AS action"])
@pytest.mark.parametrize("parameter", ["${username}", "${clientid}"])
@run_async
async def test_name_that_a_query_puts_into_a_topic_is_no_wildcard(parameter, columns):
    Path("users.db").touch()
    settings = f"""
        auth.failure_delay = 0
        auth.sql.url = "sqlite:///users.db"
        auth.sql.user_query = "SELECT '{TULIP}', $1"
        auth.sql.acl_query = "SELECT 'dev/' || {parameter} || '/set' AS topic{columns}"
    """
    async with make_broker(settings) as broker:
        for name in ("lamp", "+", "#"):
            user_name, client_id = (name, f"c{ord(name[0])}") if parameter == "${username}" else ("ann", name)
            async with connected(broker, user_name, "tulip", client_id=client_id) as client:
                is_admitted = client.result == user_name
                is_allowed = is_admitted and await client.publish("dev/lamp/set", b"x", qos=1) < 0x80
                assert is_allowed == (name == "lamp"), name


@run_async
async def test_name_that_a_query_puts_first_opens_no_queue():
    Path("users.db").touch()
    settings = f"""
        auth.sql.url = "sqlite:///users.db"
        auth.sql.user_query = "SELECT '{TULIP}', $1"
        auth.sql.acl_query = "SELECT ${{clientid}} || '/#'"
    """
    async with make_broker(settings) as broker:
        assert await login(broker, "ann", "tulip", client_id="lamp") == "ann"
        assert await login(broker, "ann", "tulip", client_id="$queue") == REFUSED


@pytest.mark.parametrize(("user_name", "client_id"), [("ann+1@example.com", "Pump #2"), ("$a/b", "c++")])
@run_async
async def test_name_that_only_contains_a_wildcard_character_logs_in(user_name, client_id):
    Path("users.db").touch()
    settings = f"""
        auth.sql.url = "sqlite:///users.db"
        auth.sql.user_query = "SELECT '{TULIP}', $1"
        auth.sql.acl_query = "SELECT 'all' WHERE ${{username}} <> ${{clientid}}"
    """
    async with (
        make_broker(settings) as broker,
        connected(broker, user_name, "tulip", client_id=client_id) as client,
    ):
        assert await client.publish("all", b"x", qos=1) < 0x80

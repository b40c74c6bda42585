"""A name that nothing has checked gives no rights."""

import asyncio
from pathlib import Path

import jwt
import pytest

from broker import LoginHook
from broker.cli.main import main
from tests.auth.support import PASSWORDS, REFUSED, connected, login, make_broker, paho_client, write_users
from tests.auth.test_token_rules import cable, rule
from tests.auth.tokens import SECRET, token
from tests.auth.tokens import SETTINGS as TOKENS
from tests.cable.support import pubsub
from tests.support.made import hook
from tests.support.peer import run_async

FILE = 'acl.file = "rules.acl"\n'
RULES = """
topic lobby
pattern news
pattern homes/%u
pattern deny locks
user admin
topic #
topic deny secret
user staff
topic doors
"""
TOPICS = ["lobby", "news", "homes/admin", "homes/staff", "locks", "doors", "secret", "own"]
OWN = [rule("allow", "all", "own"), rule("allow", "all", "secret")]


@pytest.fixture(autouse=True)
def files(folder):
    Path("rules.acl").write_text(RULES)
    write_users("admin")


async def rights(broker, client):
    """Return the topics that a paho client may write, which must be those that it reads."""
    for topic in TOPICS:
        await broker.publish(topic, qos=1)
    reads = list(await client.received())
    assert [topic for topic in TOPICS if await client.may_publish(topic)] == reads
    return reads


@pytest.mark.parametrize(
    ("name", "acl", "expected"),
    [
        ("admin", OWN, ["news", "own"]),
        ("admin", {"all": ["locks", "own"]}, ["own"]),
        ("staff", OWN, ["news", "homes/staff", "doors", "secret", "own"]),
        ("admin", None, [each for each in TOPICS if each != "secret"]),
    ],
)
@pytest.mark.parametrize("passwords", [PASSWORDS, f'[[listeners]]\naddress = "127.0.0.1:0"\n{PASSWORDS}'])
@run_async
async def test_token_with_an_acl_borrows_no_grant_of_a_user_with_a_password(name, acl, expected, passwords):
    async with (
        make_broker(f"listen = 0\n{FILE}{TOKENS}{passwords}", listen=None) as broker,
        paho_client(broker, "c", "", token(sub=name, acl=acl), filters=["#"]) as client,
    ):
        assert await rights(broker, client) == expected


@run_async
async def test_connected_token_loses_the_grants_of_a_name_that_gets_a_password():
    async with (
        make_broker(FILE + TOKENS + PASSWORDS) as broker,
        paho_client(broker, "c", "", token(sub="staff", acl=OWN), filters=["#"]) as client,
    ):
        assert "doors" in await rights(broker, client)
        await client.received()
        await broker.add_user("staff", "secret")
        client.topics.clear()
        assert await rights(broker, client) == ["news", "secret", "own"]


@run_async
async def test_permission_that_is_cached_while_the_password_is_written_ends_too():
    async with (
        make_broker(FILE + TOKENS + PASSWORDS) as broker,
        connected(broker, "", token(sub="staff", acl=OWN)) as client,
    ):
        adding = asyncio.create_task(broker.add_user("staff", "secret", iterations=1))
        while not adding.done():
            await client.publish("doors", qos=1)
        await adding
        assert await client.publish("doors", qos=1) == REFUSED


@run_async
async def test_explain_says_why_the_token_lacks_the_topic(capsys):
    settings = FILE + TOKENS + PASSWORDS + 'http.socket = "ctl"'
    async with (
        make_broker(settings) as broker,
        paho_client(broker, "c", "", token(sub="admin", acl=OWN), filters=["#"]),
    ):
        await asyncio.to_thread(
            main, ["ctl", "--url", "unix:ctl", "explain", "--client", "c", "--topic", "doors"]
        )
    output = capsys.readouterr().out
    assert "to the acl of its token" in output and "under user" not in output


@run_async
async def test_cable_token_borrows_none_either():
    settings = f'cable = {{enabled = true, jwt_secret = "{SECRET}", public_streams = "everywhere"}}\n'
    jid = jwt.encode({"ext": "admin", "acl": OWN}, SECRET)
    async with make_broker(FILE + PASSWORDS + settings, "ws://127.0.0.1:0") as broker:
        with await cable(broker, f"jid={jid}") as client:
            assert [await client.subscribe(pubsub(name)) for name in ("own", "doors")] == [True, False]


class NameCheck(LoginHook):
    def authenticate(self, client, packet):
        return client.user_name == "admin"


@pytest.mark.parametrize(
    ("function", "settings", "hooks", "name"),
    [
        (lambda password: True, "", [], None),
        (lambda password, client_id: True, "", [], None),
        (lambda password: True, "", [hook(on_connect=lambda client, packet: not packet.user_name)], None),
        (lambda password: True, 'auth.anonymous = "everywhere"', [], None),
        (lambda password, user_name: True, "", [], "admin"),
        (lambda password, username: True, "", [], "admin"),
        (lambda client: True, "", [], "admin"),
        (lambda password: True, PASSWORDS, [], "admin"),
        (lambda password: True, "", [NameCheck()], "admin"),
    ],
)
@run_async
async def test_login_function_vouches_only_for_a_name_that_it_can_see(function, settings, hooks, name):
    broker = make_broker(FILE + settings, hooks=hooks)
    broker.login(function)
    async with broker, connected(broker, "admin", "admin-secret") as client:
        assert client.result == name
        assert [await client.publish(topic, qos=1) == REFUSED for topic in ("lobby", "doors")] == [
            False,
            name is None,
        ]


@run_async
async def test_login_by_key_still_refuses_a_wrong_key():
    broker = make_broker("")
    broker.login(lambda password: password == "key")
    async with broker:
        assert [await login(broker, "any", each) for each in ("key", "wrong")] == [None, REFUSED]


@run_async
async def test_login_function_vouches_for_a_name_beside_a_listener_with_passwords():
    broker = make_broker(
        f'listen = 0\n{FILE}[[listeners]]\naddress = "127.0.0.1:0"\n{PASSWORDS}', listen=None
    )
    broker.login(lambda user_name, password: (user_name, password) == ("staff", "key"))
    async with broker, connected(broker, "staff", "key") as client:
        assert client.result == "staff"


@run_async
async def test_no_warning_for_a_subscription_that_the_file_grants_beside_a_token(caplog):
    async with (
        make_broker(FILE + TOKENS) as broker,
        paho_client(
            broker, "c", "", token(sub="cy", acl=[rule("allow", "all", "own")]), filters=["news"]
        ) as client,
    ):
        await broker.publish("news", qos=1)
        assert await client.received() == ["news"]
    assert "gets no messages" not in caplog.text

"""A removal outlasts the store, and a restriction says which logins it does not bind."""

import asyncio
import getpass
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import jwt
import pytest

from broker import Broker, NotFound, Permissions
from broker.cli.main import main
from broker.config import load
from broker.operations.installation.archive import create_backup
from broker.operations.installation.discovery import Installation
from tests.auth.support import PASSWORDS, connected, entry, login, make_broker, problems
from tests.operations.test_access_model import SECRET, Device
from tests.support.peer import run_async
from tests.support.ports import free_port
from tests.support.releases import unpack_release
from tests.support.tools import require_tool
from tests.support.waiting import until

RULES = 'acl.file = "rules"\n'
TOKENS = f'auth.jwt.secret = "{SECRET}"\n'
CALLBACK = 'auth.http.url = "http://127.0.0.1:1/never-asked"\n'
ALL = PASSWORDS + RULES + TOKENS
BANNED = 0x8A
KEPT = {"properties": {"session_expiry_interval": 7200}}


@pytest.fixture(autouse=True)
def rules():
    Path("rules").write_text("pattern plant/#\nuser bob\ntopic read a\n")


def token(name, **claims):
    return jwt.encode({"sub": name, "exp": time.time() + 3600, **claims}, SECRET)


@pytest.mark.parametrize(
    ("settings", "name"),
    [(ALL, "bob"), (RULES + TOKENS, "bob"), (ALL, ' zoë: "x" at 1\u2028')],
    ids=["passwords", "acl", "odd name"],
)
@run_async
async def test_restored_store_brings_back_neither_the_user_nor_its_session(settings, name, caplog):
    async with make_broker(settings, store="db") as broker:
        assert await login(broker, "x", token(name), **KEPT) == name
        assert await asyncio.to_thread(main, ["store", "backup", "db", "copy"]) == 0
        await broker.delete_user(name)
    async with make_broker(settings, store="copy") as broker:
        assert await login(broker, "x", token(name)) == BANNED
        assert await broker.list_sessions() == []
        assert [each.value for each in await broker.list_bans()] == [name]
    assert "whose bans the store lacked" in caplog.text


@run_async
async def test_user_that_only_a_token_names_can_be_removed_for_good():
    async with make_broker(ALL, store="db") as broker:
        with pytest.raises(NotFound, match="ban --user`, and then delete"):
            await broker.delete_user("plug")
        await broker.ban(user_name="plug")
        await broker.delete_user("plug")
    async with make_broker(ALL, store="empty") as broker:
        assert await login(broker, "x", token("plug")) == BANNED


def back_up_installation(settings):
    Path("old").mkdir()
    Path("old/broker.toml").write_text(settings + 'store.path = ":memory:"\nlisten = "127.0.0.1:0"\n')
    Path("old/passwords").write_text(entry("ann") + entry("bob") + entry("cy"))
    shutil.copy("rules", "old")
    installation = Installation(load("old/broker.toml"), os.path.abspath("old/broker.toml"), os.getcwd())
    create_backup(installation, Path("b.tgz"))


@pytest.mark.parametrize("is_moved", [False, True])
@pytest.mark.parametrize("settings", [ALL, PASSWORDS, RULES + TOKENS], ids=["all", "passwords", "acl"])
@run_async
async def test_full_restore_keeps_later_removals(settings, is_moved, capsys):
    back_up_installation(settings)
    async with Broker("old/broker.toml") as broker:
        await broker.delete_user("bob")
        if PASSWORDS in settings:
            await broker.delete_user("cy")
            await broker.add_user("cy", "new", iterations=1)
    if is_moved:
        os.rename("old", "moved")
    arguments = ["old", "--replaces", "moved"] if is_moved else ["new"]
    assert main(["restore", "b.tgz", *arguments]) == 0
    assert "'bob' stay removed" in capsys.readouterr().out
    async with Broker(f"{arguments[0]}/broker.toml") as broker:
        if TOKENS in settings:
            assert await login(broker, "x", token("bob")) == BANNED
        if PASSWORDS in settings:
            assert await login(broker, "bob", "bob-secret") == (BANNED if TOKENS in settings else 0x87)
            assert await login(broker, "ann", "ann-secret") == "ann"
            assert await login(broker, "cy", "new") == "cy"


@run_async
async def test_full_restore_revives_no_password_of_a_readmitted_user():
    back_up_installation(ALL)
    async with Broker("old/broker.toml") as broker:
        for name in ("ann", "bob", "cy"):
            await broker.delete_user(name)
        await broker.add_user("bob", "new", iterations=1)
    assert main(["restore", "b.tgz", "new"]) == 0
    async with Broker("new/broker.toml") as broker:
        assert [await login(broker, "bob", each) for each in ("bob-secret", "new")] == [0x87, "bob"]


@pytest.mark.parametrize("state", ["emptied", "damaged", "lost", "older", "overruled"])
def test_full_restore_removes_no_user_without_evidence(state, capsys):
    back_up_installation(PASSWORDS)
    path = Path("old/passwords")
    saved = path.read_text()
    path.write_text({"emptied": "", "damaged": saved[:-30]}.get(state, saved.splitlines()[0]))
    if state == "lost":
        shutil.rmtree("old")
        assert main(["restore", "b.tgz", "old", "--replaces", "typo"]) == 1
    elif state == "older":
        os.utime(path, (1, 1))
    folder = "old" if state == "lost" else "new"
    assert main(["restore", "b.tgz", folder, *(["--all-users"] if state == "overruled" else [])]) == 0
    assert Path(folder, "passwords").read_text() == saved
    assert ("log in again" in capsys.readouterr().out) == (state in ("emptied", "damaged", "lost"))


@run_async
async def test_removal_by_release_0_5_0_is_copied_to_the_file():
    Path("broker.toml").write_text(ALL)
    program = """from broker import BackgroundBroker
with BackgroundBroker("broker.toml", listen="memory:", store="db") as broker: broker.delete_user("bob")"""
    release = unpack_release("863af706", Path("release").absolute())
    subprocess.run([sys.executable, "-c", program], env=os.environ | {"PYTHONPATH": str(release)}, check=True)
    assert "bob" not in Path("passwords").read_text()
    assert main(["store", "backup", "db", "copy"]) == 0
    for store in ("db", "empty"):
        async with make_broker(ALL, store=store) as broker:
            assert await login(broker, "bob", token("bob")) == BANNED
    await make_broker(ALL, store="db").add_user("bob", "new", iterations=1)
    async with make_broker(ALL, store="copy") as broker:
        assert await login(broker, "bob", "new") == "bob"


@run_async
async def test_older_password_file_does_not_undo_a_second_removal():
    async with make_broker(ALL, store="db") as broker:
        await broker.delete_user("bob")
        await broker.add_user("bob", "new", iterations=1)
        shutil.copy("passwords", "older")
        await broker.delete_user("bob")
        shutil.copy("older", "passwords")
        assert "the added users 'bob' stay banned" in str((await broker.reload()).warnings)
    async with make_broker(ALL) as broker:
        assert await login(broker, "bob", "new") == BANNED


@run_async
async def test_removal_that_no_file_records_warns(caplog):
    async with make_broker(TOKENS, store="db") as broker:
        await login(broker, "bob", token("bob", acl={"all": ["a"]}), **KEPT)
        await broker.delete_user("bob")
    assert "a lost or restored store admits it again" in caplog.text


@run_async
async def test_damaged_comment_is_a_problem():
    Path("passwords").write_text(entry("ann") + "# pybroker removed user: “bob” at 1\n")
    async with make_broker(ALL) as broker:
        assert "line 2: the comment about a removed user is damaged" in str(problems(broker))


@run_async
async def test_mosquitto_reads_and_edits_a_file_with_removals():
    async with make_broker(ALL) as broker:
        await broker.delete_user("ann")
        await broker.delete_user("bob")
        await broker.add_user("ann", "new", iterations=101)
    subprocess.run([require_tool("mosquitto_passwd"), "-b", "passwords", "cy", "x"], check=True)
    port = free_port()
    Path("conf").write_text(f"user {getpass.getuser()}\nlistener {port} 127.0.0.1\npassword_file passwords\n")
    comments = [each.split(": ") for each in Path("passwords").read_text().splitlines() if each[0] == "#"]
    with (
        open("log", "w") as log,
        subprocess.Popen([require_tool("mosquitto"), "-c", "conf"], stderr=log) as server,
    ):
        try:
            await until(lambda: "running" in Path("log").read_text(), Path("log").read_text)
            for name, password in [
                ("ann", "new"),
                ("cy", "x"),
                ("bob", "bob-secret"),
                ("bob", None),
                *comments,
            ]:
                device = Device(f"tcp://127.0.0.1:{port}", name, password)
                device.close()
                assert device.is_admitted == (name in ("ann", "cy"))
        finally:
            server.kill()
    async with make_broker(ALL) as broker:
        assert [await login(broker, "x", token(each)) for each in ("ann", "bob")] == ["ann", BANNED]


async def deny_by_hand(broker):
    Path("rules").write_text(Path("rules").read_text() + "user bob\ntopic deny plant/locks\n")
    await broker.reload()


@pytest.mark.parametrize(
    ("restrict", "is_denial"),
    [
        (lambda broker: broker.set_rules("bob", ["read a", "deny plant/locks"]), True),
        (lambda broker: broker.set_rules("bob", []), False),
        (lambda broker: broker.set_common_rules("everyone", ["plant/#", "deny plant/locks"]), True),
        (deny_by_hand, True),
    ],
)
@run_async
async def test_only_a_denial_binds_a_login_with_permissions(restrict, is_denial, caplog):
    acl = [{"permission": "allow", "action": "all", "topic": "plant/#"}]
    async with make_broker(ALL) as broker, connected(broker, "x", token("bob", acl=acl)) as bob:
        await restrict(broker)
        assert await bob.publish("plant/locks", qos=1) == (0x87 if is_denial else 0x10)
    for warning in ("can still get the topic from a token", "connected with permissions of their own: 'bob'"):
        assert (warning in caplog.text) != is_denial


@run_async
async def test_removed_grant_names_only_the_methods_that_can_apply(caplog):
    async def grant_and_remove(user_name):
        await broker.set_rules(user_name, ["read a"])
        await broker.set_rules(user_name, [])

    async with make_broker(PASSWORDS + RULES + CALLBACK) as broker:
        await grant_and_remove("ann")
        assert "can still get" not in caplog.text
        await grant_and_remove("cy")
        assert "from the HTTP callback;" in caplog.text
    broker = make_broker(RULES)
    broker.login(lambda user_name, password: Permissions())
    async with broker:
        await grant_and_remove("ann")
    assert "from the login function;" in caplog.text

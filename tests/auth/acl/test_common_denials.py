"""A user's own grant comes before a denial for everybody, so the tools say who passes it."""

import asyncio
import re
import shlex
from pathlib import Path

import pytest

from broker import AclFile, ConfigError
from broker.cli.main import main
from tests.auth.support import PASSWORDS, REFUSED, connected, make_broker, write_users
from tests.support.peer import run_async

SETTINGS = PASSWORDS + 'acl.file = "rules.acl"\n'
TOKEN = "0123456789abcdef" * 2
ADMIN = f'http.listen = "127.0.0.1:0"\nhttp.token = "{TOKEN}"\n'
# A denial, ann's own rules, and whether she passes it: by a "wider" grant, by one "within" it, or not.
CASES = [
    ("plant/locks/#", ["readwrite plant/#"], "wider"),
    ("plant/locks/#", ["read #"], "wider"),
    ("plant/locks/#", ["write +/locks/1"], "wider"),
    ("plant/locks/#", ["readwrite plant/#", "deny plant/locks/1"], "wider"),
    ("plant/locks/#", ["readwrite plant/#", "readwrite plant/locks/1"], "wider"),
    ("plant/locks/#", ["readwrite plant/#", "read plant/locks/#"], "wider"),
    ("homes/%u/config", ["readwrite homes/#"], "wider"),
    ("homes/%c/config", ["readwrite homes/+/+"], "wider"),
    ("alarm, plant/locks/#", ["readwrite plant/#"], "wider"),
    ("plant/locks/1, plant/locks/2", ["readwrite #"], "wider"),
    ("plant/locks/#", ["readwrite plant/#", "readwrite plant/locks/#"], "within"),
    ("plant/locks/#", ["read plant/locks/+"], "within"),
    ("$share/#", ["readwrite #", "read $share/workers/#"], "within"),
    ("#", ["readwrite plant/#"], "within"),
    ("plant/locks/#", ["readwrite plant/#", "deny plant/locks/#"], None),
    ("plant/locks/#", ["readwrite #", "deny plant/#"], None),
    ("plant/locks/#", ["readwrite plant/+/pump", "deny +/locks/+"], None),
    ("plant/locks/#", ["readwrite plant/pumps/#"], None),
    ("homes/%u/config", ["readwrite homes/bob/#"], None),
    ("$SYS/#", ["readwrite #"], None),
    ("plant/locks/#", [], None),
]


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYBROKER_HTTP_TOKEN", TOKEN)
    write_users("ann", "bob")
    Path("rules.acl").write_text("")
    Path("broker.toml").write_text(SETTINGS)


def block(rules):
    return "".join(["user ann\n", *(f"topic {each}\n" for each in rules)])


async def ctl(broker, *words):
    return await asyncio.to_thread(main, ["ctl", "--url", broker.http_address, *words])


@pytest.mark.parametrize(("denied", "rules", "passes"), CASES)
@run_async
async def test_new_denial_fails_while_a_wider_grant_would_pass_it(denied, rules, passes):
    async with make_broker(SETTINGS) as broker:
        Path("rules.acl").write_text(block(rules))  # not yet reloaded
        if passes != "wider":
            await broker.set_common_rules("everyone", [f"deny {denied}"])
            return
        with pytest.raises(ConfigError, match=r"would not stop 'ann'.*nothing was changed"):
            await broker.set_common_rules("everyone", [f"deny {denied}"])
    assert Path("rules.acl").read_text() == block(rules)


@pytest.mark.parametrize(("denied", "rules", "passes"), CASES)
def test_check_names_the_user_who_passes(denied, rules, passes, capsys, caplog):
    Path("rules.acl").write_text(f"pattern deny {denied}\n{block(rules)}")
    assert main(["check", "broker.toml"]) == 0
    output, errors = capsys.readouterr()
    assert ("does not stop 'ann'" in errors + caplog.text) == (passes == "wider")
    assert ("exempts 'ann'" in output) == (passes == "within")


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ("user ann\ntopic #\nuser bob\ntopic news", "does not stop 'ann',"),
        ("pattern #\nuser ann\ntopic news", "does not stop 'ann', 'bob',"),
        ("pattern #\nuser ann\ntopic deny locks/#", "does not stop 'bob',"),
        ("topic read #\nuser ann\ntopic #", "exempts 'ann'"),
        ("pattern #\npattern deny locks/#", None),
        ("user ann\ntopic news", None),
    ],
)
def test_check_names_the_users_who_pass_a_denial_above_the_first_user(rules, expected, capsys, caplog):
    Path("rules.acl").write_text(f"topic deny locks/#\n{rules}\n")
    assert main(["check", "broker.toml"]) == 0
    output = "".join(capsys.readouterr()) + caplog.text
    assert expected in output if expected else "line 1" not in output


@pytest.mark.parametrize("keyword", ["pattern", "topic"])
@run_async
async def test_commands_that_grant_name_the_user_who_passes(keyword, capsys):
    Path("rules.acl").write_text(f"{keyword} deny locks/#\n")
    Path("users.csv").write_text("user,password,readwrite\nimported,secret,#\n")
    async with make_broker(SETTINGS + ADMIN) as broker:
        for name, command in [
            ("hub", ["user", "add", "hub", "--random", "--readwrite", "#"]),
            ("ann", ["rules", "ann", "--read", "+/front"]),
            ("imported", ["import-users", "users.csv"]),
            (None, ["user", "add", "lamp", "--random", "--readwrite", "lamps/#"]),
        ]:
            assert await ctl(broker, *command) == 0
            output = "".join(capsys.readouterr())
            assert f"does not stop '{name}'" in output if name else "locks" not in output


@pytest.mark.parametrize(("flag", "expected"), [("--deny", REFUSED), ("--readwrite", 0x10)])
@run_async
async def test_advice_of_the_failed_command_lets_it_succeed(flag, expected, capsys):
    Path("rules.acl").write_text("topic plant/#\n" + block(["readwrite plant/#"]))
    deny = ["rules", "--everyone", "--add", "--deny", "plant/locks/#"]
    async with make_broker(SETTINGS + ADMIN + 'auth.anonymous = "loopback"') as broker:
        for subject, named in (("--anonymous", "anonymous clients, 'ann'"), ("ann", "stop 'ann'")):
            assert await ctl(broker, *deny) != 0
            errors = capsys.readouterr().err
            assert named in errors and f"pybroker ctl rules {subject} --add --deny 'plant/locks/#'" in errors
            assert await ctl(broker, "rules", subject, "--add", flag, "plant/locks/#") == 0
        assert await ctl(broker, *deny) == 0
        async with connected(broker, "ann", "ann-secret") as ann:
            assert await ann.publish("plant/locks/1", qos=1) == expected


@pytest.mark.parametrize(("denied", "rules"), [case[:2] for case in CASES if case[2] == "wider"])
@pytest.mark.parametrize("choice", [0, 1])
@run_async
async def test_each_advice_works_at_once_and_grants_nothing_new(denied, rules, choice, capsys):
    def rights():
        acl = AclFile("rules.acl")
        topics = ["plant/locks/1", "plant/locks/2", "plant/pump", "homes/ann/config", "alarm"]
        return {
            (each, topic)
            for each in ("read", "write")
            for topic in topics
            if acl.decide(each, "ann", "c", topic)
        }

    Path("rules.acl").write_text(block(rules))
    before = rights()
    deny = ["rules", "--everyone", "--add", "--deny", denied]
    async with make_broker(SETTINGS + ADMIN) as broker:
        assert await ctl(broker, *deny) != 0
        advice = re.findall(r"`pybroker ctl (.*?)`", capsys.readouterr().err)[choice]
        assert await ctl(broker, *shlex.split(advice)) == 0
        assert await ctl(broker, *deny) == 0
    assert not choice or "exempts 'ann'" in capsys.readouterr().out
    assert rights() == before if choice else rights() < before


@run_async
async def test_denial_that_the_file_has_keeps_its_meaning_and_blocks_no_edit():
    Path("rules.acl").write_text("pattern deny locks/#\n" + block(["readwrite #"]))
    async with make_broker(SETTINGS) as broker, connected(broker, "ann", "ann-secret") as ann:
        await broker.set_common_rules("everyone", ["deny locks/#", "read news"])
        assert await ann.publish("locks/1", qos=1) == 0x10


@run_async
async def test_reload_logs_the_user_who_passes_a_new_denial(caplog):
    Path("rules.acl").write_text(block(["readwrite #"]))
    async with make_broker(SETTINGS) as broker:
        Path("rules.acl").write_text("pattern deny locks/#\n" + block(["readwrite #"]))
        assert "does not stop 'ann'" in (await broker.reload()).warnings[0]
    assert "does not stop 'ann'" in caplog.text

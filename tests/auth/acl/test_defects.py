"""Settings and ACL files that would allow more than they say."""

from contextlib import nullcontext
from pathlib import Path

import aiohttp
import pytest

from broker import AclFile, ConfigError, LoginHook
from broker.cli.main import main
from broker.packet.packets import Publish
from tests.auth.support import PASSWORDS, REFUSED, connected, login, make_broker, problems, write_users
from tests.auth.tokens import SETTINGS as TOKENS
from tests.auth.tokens import token
from tests.support.made import hook
from tests.support.peer import run_async
from tests.support.waiting import until

FILE = 'acl.file = "rules.acl"\n'
OPEN = 'auth.anonymous = "everywhere"\n'
MOSQUITTO = "listener 1883 127.0.0.1\npassword_file passwords\nacl_file rules.acl\n"
USELESS = [
    "write locks/#",
    "locks/*, alarm/set",
    "locks/front locks/back",
    "alarm/set, locks/front locks/back",
    "locks/front ; no visitors",
    "locks/front // no visitors",
    "locks/*",
    "locks/*/open",
    "$queue/*",
    '"locks/front"',
    "locks/front\u00a0",
    "locks/%u",
    "locks/${username}",
]
REAL = [
    "Acme, Inc/payroll",
    "zigbee2mqtt/Door, front/set",
    "zigbee2mqtt/Kids, read light/set",
    "geo/52.1,13.4/x",
    "living room/#",
    "$queue/@rooms/*/set",
    "auth0|17/x",
    "a/%cpu",
]


def write_rules(text):
    Path("rules.acl").write_text(text, encoding="utf-8")


@pytest.fixture(autouse=True)
def users(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_users("guest", "ann")


@pytest.mark.parametrize("as_hook", [False, True])
@pytest.mark.parametrize(
    "lines",
    [f"user guest\ntopic deny {each}" for each in USELESS]
    + [f"user {name}\ntopic deny locks/#" for name in ("guest # visitors", "guest\u200b", "guest\u00a0")],
)
@run_async
async def test_useless_denial_locks_out_only_its_user(lines, as_hook, caplog):
    write_rules(f"pattern readwrite #\n{lines}\npattern read $queue/#\n")
    hooks = [AclFile("rules.acl")] if as_hook else []
    async with make_broker(PASSWORDS + ("" if as_hook else FILE), hooks=hooks) as broker:
        assert await login(broker, "guest", "guest-secret") == REFUSED
        assert await login(broker, "ann", "ann-secret") == "ann"
        assert ["'guest' cannot log in" in each and "line 3" in each for each in problems(broker)] == [True]
        await until(lambda: "correct the line and reload" in caplog.text)
    assert "failed login" not in caplog.text


@pytest.mark.parametrize("topic_filter", REAL)
@run_async
async def test_denial_of_a_real_topic_is_accepted(topic_filter):
    write_rules(f"pattern #\nuser guest\ntopic deny {topic_filter}\nuser guest #2\ntopic deny a\n")
    async with make_broker(PASSWORDS + FILE) as broker:
        await broker.set_rules("ann", [f"deny {topic_filter}"])
        assert await login(broker, "guest", "guest-secret") == "guest"


@pytest.mark.parametrize("keyword", ["topic", "pattern"])
@pytest.mark.parametrize("client_id", ["c", "a/b"])
@pytest.mark.parametrize(
    ("text", "denied"),
    [
        ("zigbee2mqtt/Door, front/set", ["zigbee2mqtt/Door, front/set", "zigbee2mqtt/Door", "front/set"]),
        ("locks/front, alarm/set", ["locks/front", "alarm/set"]),
        ("locks/front,locks/back,", ["locks/front", "locks/back"]),
        ("locks/+/open , alarm/#", ["locks/1/open", "alarm/set"]),
        ("locks, alarm", ["locks", "alarm"]),
    ],
)
@run_async
async def test_denial_with_a_comma_holds_for_its_text_and_its_parts(text, denied, client_id, keyword):
    write_rules(f"pattern readwrite #\nuser guest\n{keyword} deny {text}\n")
    async with (
        make_broker(PASSWORDS + FILE) as broker,
        connected(broker, "guest", "guest-secret", client_id=client_id) as guest,
    ):
        assert {await guest.publish(topic, qos=1) for topic in denied} == {REFUSED}
        assert await guest.publish("zigbee2mqtt/Lamp/set", qos=1) == 0x10
        assert problems(broker) == []


@run_async
async def test_grant_with_a_comma_grants_only_its_text():
    write_rules("user guest\ntopic readwrite a, b\n")
    async with make_broker(PASSWORDS + FILE) as broker, connected(broker, "guest", "guest-secret") as guest:
        assert [await guest.publish(topic, qos=1) for topic in ("a, b", "a", "b")] == [0x10, REFUSED, REFUSED]


@pytest.mark.parametrize(
    ("keyword", "denial"),
    [("topic", each) for each in USELESS if each.startswith(("locks", "write", '"'))]
    + [("pattern", "locks/*")],
)
@pytest.mark.parametrize(
    ("rules", "is_locked_out"),
    [
        ("topic read locks/#", True),
        ("topic write +/#", True),
        ("topic read site/#\npattern read locks/#", True),
        ("topic read site/#", False),
        ("topic read locksmiths/#\npattern read news", False),
        ("topic read #\ntopic deny locks/#", False),
        ("topic read site/#\nuser ann\ntopic #", False),
    ],
)
@run_async
async def test_useless_denial_locks_out_only_if_a_grant_reaches_it(denial, rules, is_locked_out, keyword):
    write_rules(f"user guest\n{keyword} deny {denial}\n{rules}\n")
    async with make_broker(PASSWORDS + FILE) as broker:
        assert await login(broker, "guest", "guest-secret") == (REFUSED if is_locked_out else "guest")
        assert any("'guest'" in each or "no client" in each for each in problems(broker)) == is_locked_out


@pytest.mark.parametrize(("topic_filter", "expected"), [("#", REFUSED), ("site/#", "cy")])
@run_async
async def test_grant_of_a_token_can_reach_a_useless_denial(topic_filter, expected):
    write_rules("user cy\ntopic deny admin/*\n")
    async with make_broker(TOKENS + FILE) as broker:
        assert await login(broker, "", token(acl={"all": [topic_filter]})) == expected


@pytest.mark.parametrize("keyword", ["topic", "pattern"])
@pytest.mark.parametrize(("name", "granted"), [("broker.toml", "site/#"), ("mosquitto.conf", "#")])
def test_check_only_warns_of_a_useless_denial_that_locks_nobody_out(name, granted, keyword, capsys, caplog):
    write_rules(f"user guest\ntopic read {granted}\n{keyword} deny admin/*\n")
    Path("broker.toml").write_text(PASSWORDS + FILE)
    Path("mosquitto.conf").write_text(MOSQUITTO)
    assert main(["check", name]) == 0
    output = "".join(capsys.readouterr()) + caplog.text
    assert "line 3: 'admin/*' is taken literally, and would deny nothing" in output
    assert "log in, because" not in output


@pytest.mark.parametrize("keyword", ["topic", "pattern"])
@run_async
async def test_useless_denial_locks_nobody_out_without_strict_acl(keyword):
    write_rules("pattern readwrite #\n")
    async with make_broker(PASSWORDS + FILE + "protocol.strict_acl = false") as broker:
        write_rules(f"pattern readwrite #\nuser guest\n{keyword} deny admin/*\n")
        await broker.reload()
        assert await login(broker, "guest", "guest-secret") == "guest"
        assert problems(broker) == []


@run_async
async def test_useless_denial_is_not_written_but_can_be_removed():
    write_rules("user guest\ntopic read a\n")
    async with make_broker(PASSWORDS + FILE) as broker, connected(broker, "guest", "guest-secret") as guest:
        with pytest.raises(ConfigError, match="the wildcards are"):
            await broker.set_rules("guest", ["deny locks/*"])
        with pytest.raises(ConfigError, match="the wildcards are"):
            await broker.add_user("new", "secret", rules=["deny locks/*"])
        write_rules("user guest\ntopic read #\ntopic deny locks/*\n")
        assert "cannot log in" in (await broker.reload()).warnings[0]
        assert await guest.ping() == REFUSED
        await broker.set_rules("guest", ["read a", "deny locks/#"])
        assert await login(broker, "guest", "guest-secret") == "guest"


@pytest.mark.parametrize("as_hook", [False, True])
@run_async
async def test_useless_pattern_denial_admits_nobody_until_it_is_corrected(as_hook):
    """`ctl rules --everyone` of 0.15.0 wrote such lines, so the broker starts, and can remove them."""
    write_rules("pattern readwrite #\npattern deny locks/*\npattern deny keys/*\n")
    hooks = [AclFile("rules.acl")] if as_hook else []
    settings = PASSWORDS + OPEN + "http.listen = '127.0.0.1:0'\n" + ("" if as_hook else FILE)
    async with make_broker(settings, hooks=hooks) as broker, aiohttp.ClientSession() as http:
        for number, corrected in ((2, "locks/"), (3, "keys/")):
            assert [await login(broker, "ann", "ann-secret"), await login(broker)] == [REFUSED, REFUSED]
            assert (await http.get(f"{broker.http_address}/ready")).status == 503  # halts a rolling upgrade
            problem = problems(broker)[-1]
            assert "no client can log in" in problem and f"line {number}" in problem
            write_rules(Path("rules.acl").read_text().replace(f"{corrected}*", f"{corrected}#"))
            await broker.reload()
        assert (await http.get(f"{broker.http_address}/ready")).status == 200
        async with connected(broker, "ann", "ann-secret") as ann:
            assert [await ann.publish(topic, qos=1) for topic in ("locks/1", "lamp")] == [REFUSED, 0x10]


@pytest.mark.parametrize(("settings", "fails"), [(PASSWORDS, False), (TOKENS, True)])
@run_async
async def test_reload_takes_a_useless_pattern_denial_that_no_grant_can_reach(settings, fails):
    write_rules("pattern read news\n")
    async with make_broker(settings + FILE) as broker:
        write_rules("pattern read news\npattern deny locks/*\n")
        with pytest.raises(ConfigError, match="taken literally") if fails else nullcontext():
            assert "would deny nothing" in (await broker.reload()).warnings[0]


@run_async
async def test_grant_that_reaches_a_useless_denial_draws_a_warning(caplog):
    write_rules("user guest\ntopic deny locks/*\n")
    async with make_broker(PASSWORDS + FILE) as broker:
        await broker.set_common_rules("everyone", ["read #"])
    assert "user 'guest' cannot log in" in caplog.text


@pytest.mark.parametrize("name", ["rules.acl", "other.acl"])
@run_async
async def test_reload_does_not_bring_a_useless_pattern_denial_into_force(name):
    write_rules("pattern readwrite #\n")
    async with make_broker(PASSWORDS + FILE) as broker:
        Path(name).write_text("pattern readwrite #\npattern deny locks/*\n")
        Path("broker.toml").write_text(f'{PASSWORDS}acl.file = "{name}"\n')
        for _ in range(2):
            with pytest.raises(ConfigError, match=r"line 2: 'locks/\*' is taken literally"):
                await broker.reload()
        assert await login(broker, "ann", "ann-secret") == "ann"


@pytest.mark.parametrize(
    "rules", ["user guest\ntopic deny locks/*\ntopic #", "pattern #\npattern deny locks/*\n"]
)
def test_check_fails_for_a_useless_denial(rules, capsys):
    write_rules(rules)
    Path("broker.toml").write_text(PASSWORDS + FILE)
    assert main(["check", "broker.toml"]) == 2
    assert "rules.acl, line 2: 'locks/*' is taken literally" in capsys.readouterr().out


SQL = 'auth.sql.url = "sqlite:///users.db"\nauth.sql.user_query = "SELECT $1"\n'
MISPLACED = "user admin\n# everything\npattern readwrite #\n"


@pytest.mark.parametrize(
    ("settings", "rules", "cause"),
    [
        (PASSWORDS + FILE, MISPLACED, "line 3: a pattern is for every client"),
        (PASSWORDS + FILE + "protocol.strict_acl = false\n", MISPLACED, None),
        (PASSWORDS + FILE, "user admin\n\npattern readwrite #\n", None),
        (PASSWORDS + FILE, "user admin\npattern readwrite %u/#\n", None),
        (OPEN + FILE, "user admin\ntopic #\n", "line 2, depends on the user name"),
        (OPEN + FILE, "pattern %u/#\n", "nothing verifies user names"),
        (OPEN + FILE, "topic a\npattern %c/#\n", None),
        (FILE, "user admin\ntopic #\n", None),
        (OPEN + FILE + PASSWORDS, "user admin\ntopic #\n", None),
        (TOKENS + OPEN, "", "anonymous clients (auth.anonymous) would have none"),
        (TOKENS + PASSWORDS, "", "auth.password_file would have none"),
        (TOKENS + PASSWORDS + OPEN + FILE, "topic a\n", None),
        (SQL + 'auth.sql.superuser_query = "SELECT 1"\n', "", "not superusers"),
        (SQL + OPEN, "", None),
    ],
)
@run_async
async def test_start_and_reload_refuse_the_same_settings(settings, rules, cause):
    Path("users.db").touch()
    write_rules("topic a\n")
    async with make_broker(FILE) as running:
        write_rules(rules)
        Path("broker.toml").write_text(settings)
        if cause is None:
            await running.reload()
            async with make_broker(settings):
                return
        with pytest.raises(ConfigError) as at_reload:
            await running.reload()
        assert await login(running) is None
    with pytest.raises(ConfigError) as at_start:
        await make_broker(settings).start()
    assert cause in str(at_reload.value) and cause in str(at_start.value)


def test_check_names_all_mistakes_at_once(capsys):
    write_rules(MISPLACED + "topic a\n")
    Path("broker.toml").write_text(OPEN + FILE)
    assert main(["check", "broker.toml"]) == 2
    errors = capsys.readouterr().err
    assert "a pattern is for every client" in errors and "nothing verifies user names" in errors


@run_async
async def test_login_that_follows_the_constructor_verifies_names():
    write_rules("user ann\ntopic #\n")
    broker = make_broker(OPEN + FILE)
    broker.login(lambda user_name, password: password == "secret")
    async with broker:
        assert await login(broker, "ann", "wrong") == REFUSED


def test_served_mosquitto_conf_keeps_its_meaning(caplog, capsys):
    write_rules(MISPLACED + "topic a\n")
    Path("mosquitto.conf").write_text("listener 1883 127.0.0.1\nallow_anonymous true\nacl_file rules.acl\n")
    assert main(["check", "mosquitto.conf"]) == 0
    output = caplog.text + capsys.readouterr().err
    assert "nothing verifies user names" in output and "a pattern is for every client" in output


@run_async
async def test_edit_leaves_no_pattern_directly_below_a_user():
    write_rules("user guest\ntopic read a\ntopic read b\n# all\npattern read public/#\n")
    async with make_broker(FILE + "http.listen = '127.0.0.1:0'") as broker, aiohttp.ClientSession() as http:
        change = {"user_name": "guest", "rules": [], "keep": True, "remove": ["read a", "read b"]}
        await http.post(f"{broker.http_address}/api/v1/rules", json=change, raise_for_status=True)
        await broker.reload()
    assert Path("rules.acl").read_text() == "user guest\n\n# all\npattern read public/#\n"


@run_async
async def test_rule_for_an_unverified_name_is_not_written():
    write_rules("topic a\n")
    async with make_broker(OPEN + FILE) as broker:
        with pytest.raises(ConfigError, match="nothing verifies user names"):
            await broker.set_rules("admin", ["readwrite #"])


@pytest.mark.parametrize("client_id", ["door", "+", "a#"])
@run_async
async def test_pattern_denial_holds_against_a_token_under_any_client_id(client_id):
    write_rules("pattern deny locks/#\n")
    issued = token(acl={"all": ["#"]})
    async with (
        make_broker(TOKENS + FILE) as broker,
        connected(broker, "", issued, client_id=client_id) as client,
    ):
        assert [await client.publish(topic, qos=1) for topic in ("locks/1", "lamp")] == [REFUSED, 0x10]


@pytest.mark.parametrize(
    "claims", [{}, {"ACL": {"all": ["a"]}}, {"acl": []}, {"acl": {"pub": [], "sub": []}}]
)
@run_async
async def test_client_that_has_lost_its_rights_keeps_its_session(claims, caplog):
    persistent = {"client_id": "cy", "properties": {"session_expiry_interval": 600}}
    with_rights = token(acl={"all": ["a"]})
    async with make_broker(TOKENS) as broker:
        async with connected(broker, "", with_rights, **persistent) as client:
            await client.subscribe("a", qos=1)
        await until(lambda: not broker.clients)
        await broker.publish("a", "kept", qos=1)
        assert await login(broker, "", token(**claims), clean_start=True, **persistent) == REFUSED
        await until(lambda: "grants no topics" in caplog.text)
        async with connected(broker, "", with_rights, clean_start=False, **persistent) as client:
            assert (await client.expect(Publish)).payload == b"kept"
    assert "failed login" not in caplog.text


@pytest.mark.parametrize(
    ("events", "is_admitted"),
    [
        (["on_subscribe"], False),
        (["may_publish"], False),
        (["on_publish", "user_may_receive"], False),
        (["may_publish", "on_subscribe"], True),
        (["may_publish", "can_read"], True),
    ],
)
@run_async
async def test_hooks_must_decide_about_reading_and_writing(events, is_admitted):
    rules = hook(**dict.fromkeys(events, lambda *arguments: True))
    async with make_broker(TOKENS, hooks=[rules]) as broker:
        assert await login(broker, "", token()) == ("cy" if is_admitted else REFUSED)


@run_async
async def test_reload_that_removes_the_file_ends_the_clients_that_depend_on_it():
    write_rules("pattern readwrite %u/#\n")
    async with make_broker(TOKENS + FILE) as broker, connected(broker, "", token()) as client:
        Path("broker.toml").write_text(TOKENS)
        await broker.reload()
        assert await client.ping() == REFUSED


@run_async
async def test_login_decides_about_guests_once_they_are_allowed():
    class Guests(LoginHook):
        def authenticate(self, client, packet):
            return client.user_name == "guest"

    remote = {"prefix": b"PROXY TCP4 203.0.113.7 127.0.0.1 50000 1883\r\n"}
    proxy = 'proxy = {protocol = true, networks = ["127.0.0.1"]}\n'
    for settings, expected in ((proxy, REFUSED), (proxy + OPEN, "guest")):
        async with make_broker(settings, hooks=[Guests()]) as broker:
            assert [await login(broker, name, **remote) for name in ("guest", "other")] == [expected, REFUSED]


@pytest.mark.parametrize(("exp", "expected"), [(1_700_000_000_000, REFUSED), (253402300799, "cy")])
@run_async
async def test_expiry_in_milliseconds_is_refused(exp, expected):
    async with make_broker(TOKENS) as broker:
        assert await login(broker, "", token(exp=exp, acl={"all": ["a"]})) == expected

"""The daemon with dynamic security: mosquitto's file, `ctl`, backups and kills."""

import random
import threading
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from broker.cli.main import main
from broker.packet.packets import Publish
from tests.dynamic_security.support import (
    COMMANDS,
    FILE,
    Admin,
    connect,
    find_plugin,
    is_admitted,
    role,
    user,
    write_file,
)
from tests.operations.mosquitto.support import mosquitto, write_config
from tests.support.effort import case
from tests.support.process import daemon
from tests.support.waiting import wait_until

PLUGIN = f"plugin /usr/lib/mosquitto_dynamic_security.so\nplugin_opt_config_file {FILE}\n"


@pytest.fixture
def start(tmp_path, port):
    write_config(tmp_path, f"listener {port} 127.0.0.1", "persistence true", PLUGIN)

    @contextmanager
    def run():
        with daemon("-c", "m.conf", cwd=tmp_path) as process:
            process.until(process.out, "try:")
            yield process

    return run


@pytest.fixture
def run(capsys):
    def command(*words, status=0):
        result = main(list(words))
        output = "".join(capsys.readouterr())
        assert result == status, output
        return output

    return command


def test_sessions_of_mosquitto_keep_their_subscriptions(start, port, tmp_path):
    write_file(
        FILE, [user("ann", "news")], [role("news", ("subscribePattern", "a"), ("publishClientSend", "a"))]
    )
    text = Path("m.conf").read_text()
    Path("m.conf").write_text(text.replace("/usr/lib/mosquitto_dynamic_security.so", find_plugin()))
    with mosquitto(tmp_path), connect(port, "ann", "device", expiry=600) as device:
        assert device.subscribe("a") == 1
    with start():
        with connect(port, "ann") as sender:
            sender.publish("a", b"news")
        with connect(port, "ann", "device", expiry=600) as device:
            assert device.read().payload == b"news"


@pytest.mark.parametrize(
    ("text", "finding"),
    [
        (f"listener 1\n{PLUGIN}password_file p", ":4: error: password_file"),
        (f"listener 1\n{PLUGIN}acl_file p", ":4: error: acl_file"),
        (f"per_listener_settings true\nlistener 1\n{PLUGIN}listener 2", ":5: error: listener: lacks"),
        (f"listener 1\n{PLUGIN}plugin mosquitto_acl_file.so\nplugin_opt_acl_file a", ":4: error: plugin"),
        ("listener 1\nplugin mosquitto_dynamic_security.so", "needs plugin_opt_config_file"),
        (f"listener 1\n{PLUGIN.replace(FILE, 'm.conf')}", "m.conf is damaged"),
    ],
)
def test_errors_of_the_translation(run, text, finding):
    Path("m.conf").write_text(text)
    assert finding in run("import-mosquitto", "m.conf", status=1)


@pytest.mark.parametrize(("members", "warnings"), [({}, 2), ({"changeIndex": 1}, 0)])
def test_file_of_mosquitto_2_0_gets_warnings(run, members, warnings):
    acls = [("subscribePattern", "#"), ("publishClientSend", "$aws/%u/#")]
    write_file(FILE, roles=[role("r", *acls)], **members)
    Path("m.conf").write_text(f"listener 1883 127.0.0.1\n{PLUGIN}")
    output = run("check", "m.conf")
    assert sum("warning" in line and "in mosquitto 2.0" in line for line in output.splitlines()) == warnings
    assert 'dollar_topics = ["$aws/"]' in output
    assert "for the users in" in output and "the configuration is valid\n" in output


def test_missing_file_names_the_command_that_creates_one(run):
    assert "mosquitto_ctrl dynsec init" in run("check", "--set", "dynamic_security.file=none.json", status=2)


def test_operators_see_users_and_decisions_but_change_nothing(start, run, port):
    roles = [role("reader", ("subscribePattern", "news/#"), ("publishClientReceive", "news/secret", False))]
    groups = [{"groupname": "staff", "clients": [{"username": "ann"}]}]
    write_file(FILE, [user("ann", "reader"), user("bob", disabled=True)], roles, groups=groups)
    before = Path(FILE).read_bytes()

    def ctl(*words, status=0):
        return run("ctl", "-c", "m.conf", *words, status=status)

    with start(), connect(port, "ann", "device") as device:
        device.subscribe("news/#")
        listing = ctl("users")
        assert "role reader, group staff" in listing and "disabled" in listing and "mosquitto_ctrl" in listing
        allowed = ctl("explain", "--client", "device", "--topic", "news/a")
        assert (
            "the role 'reader' allows it" in allowed and "default for publishClientReceive allows" in allowed
        )
        assert "the role 'reader' denies it" in ctl("explain", "--client", "device", "--topic", "news/secret")
        for words in (("user", "delete", "ann"), ("user", "add", "eve"), ("rules", "ann", "--read", "#")):
            assert "mosquitto_ctrl" in ctl(*words, status=1)
        ctl("ban", "--user", "ann")
        assert not is_admitted(port, "ann")
    assert Path(FILE).read_bytes() == before


def test_trace_hides_commands(start, port, tmp_path):
    with start(), daemon("ctl", "-c", "m.conf", "trace", "--topic", "$CONTROL/#", cwd=tmp_path) as trace:
        with connect(port, "admin") as admin:

            def is_traced():
                admin.publish(COMMANDS, b'{"password": "never-to-be-seen"}')
                return any("PUBLISH" in line for line in list(trace.out.queue))

            wait_until(is_traced)
        assert "never-to-be-seen" not in "".join(list(trace.out.queue))


def test_restore_does_not_silently_bring_users_back(start, run, port):
    write_file(FILE, [user("ann")])
    with start(), Admin(port) as admin:
        run("backup", "-c", "m.conf", "backup.tgz")
        admin.change("deleteClient", username="ann")
    assert "can log in again" in run("restore", "backup.tgz", "plain")
    run("restore", "backup.tgz", "newer", "--replaces", ".")
    assert ['"ann"' in Path(folder, FILE).read_text() for folder in ("plain", "newer")] == [True, False]
    assert "--all-users" in run("restore", "backup.tgz", "failed", "--replaces", "state", status=1)


def test_reload_cannot_switch_to_other_rules(start, run, port, tmp_path):
    with start():
        write_config(tmp_path, f"listener {port} 127.0.0.1", "persistence true", "allow_anonymous true")
        assert "needs a restart" in run("ctl", "-c", "m.conf", "reload", status=1)
        assert not is_admitted(port, None)


@pytest.mark.parametrize("kills", [2, case(20, quick=False)])
def test_kills_lose_no_answered_change(start, port, kills):
    write_file(FILE, [user(f"old-{number}") for number in range(2000)])
    delays = random.Random(kills)
    present, absent = set(), set()
    for kill in range(kills + 1):
        with start() as process:
            admin = Admin(port)
            names = set(admin.get("listClients")["clients"])
            assert present <= names and not absent & names
            timer = threading.Timer(delays.uniform(0, 0.3), process.process.kill)
            with closing(admin.raw), suppress(AssertionError, OSError):
                for number in range(90):
                    new, old = f"new-{kill}-{number}", f"old-{kill * 90 + number}"
                    create = {"command": "createClient", "username": new, "password": "p"}
                    answers = admin.run(create, {"command": "deleteClient", "username": old})
                    if not any("error" in each for each in answers):
                        present.add(new)
                        absent.add(old)
                    if number == 0:
                        timer.start()
            timer.join()
    assert len(present) > kills


def test_explain_names_a_disabled_user_and_the_role_of_a_device_that_has_left(start, run, port):
    roles = [
        role("reader", ("subscribePattern", "news/#")),
        role("sensor", ("publishClientSend", "plant/#"), ("publishClientSend", "plant/secret", False, 1)),
    ]
    write_file(FILE, [user("ann", "reader"), user("bob", "sensor")], roles)
    kept = {"properties": {"session_expiry_interval": 600}}

    def explain(client_id, *words):
        return run("ctl", "-c", "m.conf", "explain", "--client", client_id, *words)

    with start(), Admin(port) as admin:
        with connect(port, "ann", "display", **kept) as display:
            display.subscribe("news/#", 1)
        with connect(port, "bob", "probe") as probe:
            probe.ask(Publish("plant/secret", b"x", 1, packet_id=1))
        wait_until(lambda: "not connected" in explain("probe") and "not connected" in explain("display"))
        assert "the role 'sensor' denies it" in explain("probe", "--topic", "plant/secret")
        assert "the role 'sensor' denies it" in explain("probe")
        assert "the role 'sensor' allows it" in explain("probe", "--topic", "plant/1")
        assert "will receive" in explain("display", "--topic", "news/a")
        admin.change("disableClient", username="ann")
        for words in (("--topic", "news/a"), ()):
            answer = explain("display", *words)
            assert "user 'ann' is disabled" in answer and "enableClient" in answer
            assert "will receive" not in answer and "Reconnect" not in answer

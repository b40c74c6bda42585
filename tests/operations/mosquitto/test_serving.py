"""`pybroker -c mosquitto.conf`. Only configurations on loopback ports are started."""

import os
import shutil
import signal
import subprocess
import tarfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from broker import BackgroundBroker
from broker.cli.main import main
from tests.operations.mosquitto.support import Wire, mosquitto, write_config
from tests.support.paho import Paho, session
from tests.support.ports import free_port
from tests.support.process import daemon

OPEN = "listener 1883 127.0.0.1\nallow_anonymous true\n"


@pytest.fixture(autouse=True)
def working_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path / "state"))


@contextmanager
def pybroker(folder, *flags):
    with daemon("-c", "m.conf", *flags, cwd=folder, STATE_DIRECTORY=str(folder / "state")) as process:
        process.until(process.out, "try:")
        yield process
        process.process.terminate()
        assert process.end()[0] == 0


@pytest.fixture
def check(capsys):
    def run(text, *flags, name="conf/mosquitto.conf", encoding="utf-8", status=0):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_bytes(text.encode(encoding))
        result = main(["check", name, *flags])
        output = "".join(reversed(capsys.readouterr()))
        assert result == status, output
        return output

    return run


def test_clients_notice_only_a_restart(site, certificates, tmp_path):
    remote_port = site.mosquitto()
    plain, secure, web = (free_port() for _ in range(3))
    for folder in ("conf.d", "data"):
        (tmp_path / folder).mkdir()
    subprocess.run(["mosquitto_passwd", "-b", "-c", "users", "ann", "right"], check=True)
    Path("rules").write_text("user ann\ntopic home/#\n")
    shutil.copy(certificates.server, "server.pem")
    Path("conf.d/tls.conf").write_text(
        f"listener {secure} 127.0.0.1\ncertfile server.pem\nkeyfile server.pem\n"
    )
    Path("conf.d/web.conf").write_text(f"listener {web} 127.0.0.1\nprotocol websockets\n")
    write_config(
        tmp_path,
        "persistence true\npersistence_location data/\npassword_file users\nacl_file rules",
        f"listener {plain} 127.0.0.1\ninclude_dir conf.d",
        f"connection up\naddress 127.0.0.1:{remote_port}\ntopic home/up out 1\ntopic home/down in 1",
    )
    remote = site.client(remote_port, "home/up")

    def connect(client_id, port, password="right"):
        client = Paho(client_id, transport="websockets" if port == web else "tcp")
        client.client.username_pw_set("ann", password)
        if port == secure:
            client.client.tls_set(certificates.ca)
        site.stack.callback(client.close)
        return client, client.connect("127.0.0.1", port, clean_start=False, properties=session(600))

    with mosquitto(tmp_path):
        site.wait_for_log("home/down")
        for port in (secure, web):
            device, _ = connect(f"device-{port}", port)
            assert device.subscribe("home/#", 1) == 1
            device.close()
        sender, _ = connect("sender", plain)
        assert sender.publish("home/lamp", "on", 1, retain=True) == 0
        sender.close()
    files = {path: path.read_bytes() for path in tmp_path.rglob("*.conf")}
    with pybroker(tmp_path):
        devices = []
        for port in (secure, web):
            device, answer = connect(f"device-{port}", port)
            assert answer.session_present and device.payloads(1) == [b"on"]
            devices.append(device)
        assert connect("stranger", plain, "wrong")[1].reason >= 0x80
        sender, _ = connect("sender", plain)
        assert sender.publish("office/lamp", "on", 1) == 0x87
        assert sender.subscribe("home/lamp") == 2 and sender.payloads(1) == [b"on"]
        remote.publish("home/down", "down", 1)
        assert [device.payloads(1) for device in devices] == [[b"down"]] * 2
        sender.publish("home/up", "up", 1)
        assert remote.payloads(1) == [b"up"]
    assert files == {path: path.read_bytes() for path in files}
    assert Path("data/pybroker.db").exists() and not list(tmp_path.rglob("*.toml"))


def test_reload_ctl_backup_and_restore(tmp_path, capsys):
    port = free_port()
    common = (f"listener {port} 127.0.0.1", "persistence true", "http_dir www", "pid_file p")
    write_config(tmp_path, *common, "allow_anonymous true")
    with pybroker(tmp_path) as process:
        assert process.until(process.err, "http_dir|pid_file")[0] == "http_dir"
        with Wire(port) as client:
            client.publish("kept", retain=True)
        write_config(tmp_path, *common, "mount_point a/", "clientid_prefixes b")
        assert main(["ctl", "-c", "m.conf", "reload"]) == 1
        errors = [line for line in capsys.readouterr().err.splitlines() if ": error: " in line]
        assert [line.split(": ")[2] for line in errors] == ["mount_point", "clientid_prefixes"]
        process.process.send_signal(signal.SIGHUP)
        assert "mount_point" not in process.until(process.err, "error: clientid_prefixes").string
        with Wire(port) as client:
            assert client.connack.reason_code == 0
        write_config(tmp_path, *common, "allow_anonymous false")
        assert main(["ctl", "-c", "m.conf", "reload"]) == 0
        with Wire(port) as client:
            assert client.connack.reason_code == 0x87
        assert main(["backup", "-c", "m.conf", "running.tgz"]) == 0
    assert main(["backup", "-c", "m.conf", "stopped.tgz"]) == 0
    for name in ("running.tgz", "stopped.tgz"):
        with tarfile.open(name) as archive:
            assert sorted(archive.getnames()) == ["broker.toml", "original.conf", "pybroker.db"]
    assert main(["restore", "running.tgz", "new"]) == 0
    assert main(["check", "new/broker.toml"]) == 0


def test_ctl_finds_the_broker_despite_an_error_in_the_file(tmp_path, capsys):
    (tmp_path / "data").mkdir()
    lines = (f"listener {free_port()} 127.0.0.1", "persistence true", "persistence_location data")
    write_config(tmp_path, *lines)
    with pybroker(tmp_path):
        write_config(tmp_path, *lines, "alow_anonymous true")
        assert main(["ctl", "-c", "m.conf", "clients"]) == 0
    assert main(["ctl", "-c", "m.conf", "clients"]) == 2
    assert "alow_anonymous" in capsys.readouterr().err


def test_two_brokers_without_persistence_save_nothing(tmp_path):
    (tmp_path / "m.conf").write_text("max_connections 10\n")
    ports = [free_port(), free_port()]
    with pybroker(tmp_path, "-p", str(ports[0])), pybroker(tmp_path, "-p", str(ports[1])):
        for port in ports:
            with Wire(port) as client:
                assert client.publish("a", retain=True) in (0, 0x10)
    assert not list(tmp_path.rglob("*.db"))


@pytest.mark.parametrize(
    ("lines", "store"),
    [
        ("persistence true", "pybroker.db"),
        ("persistence true\npersistence_location conf", "conf/pybroker.db"),
        ("persistence true\npersistence_file conf/mosquitto.db", "conf/pybroker.db"),
        ("persistence true\npersistence_file second.db", "pybroker-second.db"),
    ],
)
def test_store_is_beside_the_database_of_mosquitto(check, tmp_path, lines, store):
    output = check(OPEN + lines)
    assert f"kept in {tmp_path / store} and survive a power loss" in output
    assert "PYBROKER_STORE_DELAY_RETAINED" in output


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "cp1252"])
@pytest.mark.parametrize("name", ["mosquitto.conf", "settings", "broker.toml"])
def test_contents_decide_the_format(check, name, encoding):
    assert "1884" in check("# Küche\r\nlistener 1884 127.0.0.1\r\n", name=name, encoding=encoding)


def test_valid_toml_stays_toml(check):
    text = 'listen = 1884\nprotocol.response_information = """\nlistener 1885\n"""\n'
    assert "would listen on tcp://127.0.0.1:1884" in check(text)


def test_variables_and_flags_override_the_file(check, monkeypatch):
    monkeypatch.setenv("PYBROKER_LIMITS_MAXIMUM_QOS", "0")
    output = check(OPEN + "max_qos 1\nmax_queued_messages 5", "--set", "limits.maximum_queued_messages=7")
    assert "maximum_qos = 0" in output and "maximum_queued_messages = 7" in output


def test_each_finding_has_a_line(check):
    lines = check(OPEN + "mount_point a/\nacl_fiel a\npid_file p", status=2).splitlines()
    assert len(lines) == 3 and "cannot be served" in lines[0]
    assert ":3: error: mount_point" in lines[1] and ":4: error: acl_fiel" in lines[2]


def test_check_shows_notes_and_warnings(check):
    output = check(OPEN + "pid_file p\nhttp_dir www")
    assert (
        ":3: note: pid_file" in output
        and output.count(":4: warning: http_dir: pybroker serves no files") == 1
    )


def test_dashboard_gets_no_generated_token(check):
    output = check(OPEN + "listener 9883 127.0.0.1\nprotocol http_api\nsocket_domain ipv4")
    assert "PYBROKER_HTTP_TOKEN" in output and "dashboard at" not in output


@pytest.mark.parametrize(
    ("text", "is_useless"),
    [
        ("listener 1883 127.0.0.1\nmax_inflight_messages 10", True),
        ("listener 1883 127.0.0.1\nlistener 1884 127.0.0.1\nlistener_allow_anonymous true", False),
        ('auth.anonymous = "never"', True),
        (
            'auth.anonymous = "never"\nlisten = "ws://127.0.0.1:1"\ncable = {enabled=true, anonymous=true}',
            False,
        ),
    ],
)
def test_verdict_says_if_nobody_can_connect(check, text, is_useless):
    assert check(text).endswith("is valid, but nobody can connect\n") == is_useless


def test_check_names_the_rule_for_dollar_topics(check):
    assert "protocol.dollar_topics" in check(OPEN)


def test_start_from_toml_does_not_import_the_translation(tmp_path):
    (tmp_path / "m.conf").write_text("listen = 0\n")
    with daemon("-c", "m.conf", cwd=tmp_path, PYTHONPROFILEIMPORTTIME="1") as process:
        process.until(process.out, "try:")
        process.process.terminate()
        imports = process.end()[2]
    assert "broker.cli.options" in imports
    assert "operations.mosquitto." not in imports


def test_quiet_log_hides_no_skipped_data(tmp_path, check):
    lines = (f"listener {free_port()} 127.0.0.1", "allow_anonymous true", "persistence true")
    write_config(tmp_path, *lines, "log_type error", "http_dir www")
    with pybroker(tmp_path) as trial:
        pass
    assert "mosquitto.db does not exist" in trial.end()[2]
    Path("mosquitto.db").write_text("saved after the trial")
    with pybroker(tmp_path) as process:
        process.until(process.err, "ERROR .*mosquitto.db is not imported")
    assert "mosquitto.db will not be imported" in check(Path("m.conf").read_text()).splitlines()[-1]


def test_only_a_flag_hides_the_warnings_of_check(check):
    Path("users").touch()
    Path("users").chmod(0o644)
    text = OPEN + "log_type error\npassword_file users"
    assert "run chmod" in check(text)
    assert "run chmod" not in check(text, "--log-level", "error")


def test_socket_from_a_reload_admits_the_group(tmp_path):
    listener = f"listener {free_port()} 127.0.0.1"
    write_config(tmp_path, listener)
    Path("users").touch()
    with pybroker(tmp_path):
        for logins in ("allow_anonymous true", "password_file users"):  # the change binds it again
            write_config(tmp_path, logins, listener, "listener 0 s")
            assert main(["ctl", "-c", "m.conf", "reload"]) == 0
            assert Path("s").stat().st_mode & 0o777 == 0o770


def test_conversion_keeps_the_mode_of_a_socket(convert):
    assert convert("listener 0 s")[0].transport.socket_mode == "0770"
    assert convert(OPEN)[0].transport.socket_mode == ""


@pytest.mark.parametrize("value", ["0o770", '"rwx"', '"0780"'])
def test_unclear_socket_mode_is_refused(check, value):
    assert "0770" in check(f"transport.socket_mode = {value}", status=2)


def test_embedded_broker_leaves_signals_and_modes_alone():
    handlers = [signal.getsignal(number) for number in (signal.SIGUSR1, signal.SIGUSR2)]
    os.mkdir("by-umask")
    with BackgroundBroker(listen="unix:s"):
        assert handlers == [signal.getsignal(number) for number in (signal.SIGUSR1, signal.SIGUSR2)]
        assert Path("s").stat().st_mode & 0o777 == Path("by-umask").stat().st_mode & 0o777


def test_daemon_survives_signals_and_leaves_them_to_hooks(tmp_path):
    port = free_port()
    write_config(tmp_path, f"listener {port} 127.0.0.1", "allow_anonymous true")
    Path("mine.py").write_text(
        "import os, signal, broker\n"
        "signal.signal(signal.SIGUSR2, lambda *_: os.write(1, b'handled\\n'))\n"
        "class Mine(broker.HookBase): pass\n"
    )
    with pybroker(tmp_path, "--hook", "mine.py:Mine") as process:
        for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGRTMIN):
            process.process.send_signal(number)
        process.until(process.out, "handled")
        with Wire(port) as client:
            client.ping()


def test_unwritable_log_is_reported_and_tried_again(tmp_path, check):
    port = free_port()
    write_config(tmp_path, f"listener {port} 127.0.0.1", "allow_anonymous true", "log_dest file logs/a")
    assert "logs does not exist" in check(Path("m.conf").read_text()).splitlines()[-1]
    assert "log.file" in check(OPEN, "--set", "log.file=logs/b", status=2)
    with pybroker(tmp_path) as process:
        process.until(process.err, "ERROR .*cannot write to .*logs/a: No such file")
        os.mkdir("logs")
        Wire(port, "lamp").close()
    assert "connected 'lamp'" in Path("logs/a").read_text()


@pytest.mark.parametrize(
    ("plugin", "option"),
    [("password_file", "password_file"), ("acl_file", "acl_file"), ("dynamic_security", "config_file")],
)
def test_plugin_name_may_begin_with_lib(convert, plugin, option):
    text = f"listener 1883 127.0.0.1\nplugin /usr/lib/libmosquitto_{plugin}.so\nplugin_opt_{option} file"
    assert convert(text)[0] == convert(text.replace("libmosquitto", "mosquitto"))[0]


@pytest.mark.parametrize(
    ("command", "warns"),
    [
        ("check -c first --config=last", True),
        ("-c first serve -clast", True),
        ("ctl -c first --url 1 clients -c last", True),
        ("check -c ./last -c last", False),
    ],
)
def test_second_settings_file_names_the_ignored_one(capsys, command, warns):
    assert main(command.split()) == 2
    errors = capsys.readouterr().err
    assert "last: cannot be read" in errors
    assert errors.count("is ignored") == errors.count("first is ignored") == warns

"""`pybroker import-mosquitto`. Only configurations on loopback ports are started."""

import getpass
import shutil
import subprocess
from operator import attrgetter
from pathlib import Path

import pytest

from broker.config import Config, load
from broker.packet.reader import MAXIMUM_PACKET_SIZE
from tests.support.paho import Paho
from tests.support.ports import free_port
from tests.support.tools import require_tool


def test_container(convert):
    config, report = convert("container.conf")
    assert config.addresses == ("tcp://*:1883", "ws://*:9001")
    assert (config.auth.anonymous, config.auth.password_file) == ("never", "/mosquitto/config/passwd")
    assert config.acl.file == "/mosquitto/config/home.acl"
    assert config.store.path == "/mosquitto/data/pybroker.db"
    assert config.limits.maximum_queued_messages == config.limits.maximum_payload_size == 0
    assert config.store.import_from == "/mosquitto/data/mosquitto.db"
    assert config.log.file == "/mosquitto/log/mosquitto.log"
    assert "warning: acl_file: retained messages stay" in report


def test_debian(convert, tmp_path):
    config, _ = convert("debian.conf")
    local, public = config.listener_settings
    assert (local.address, local.auth.anonymous) == ("tcp://127.0.0.1:1883", "everywhere")
    assert (public.address, public.auth.anonymous) == ("tls://*:8883", "never")
    assert (local.auth.password_file, public.auth.password_file) == ("", f"{tmp_path}/passwd")
    assert public.tls.certificate == f"{tmp_path}/certs/server.crt"
    assert (public.tls.minimum_version, public.tls.client_certificates) == ("1.2", "none")
    assert config.limits.session_expiry_interval_3x == 60 * 86400


def test_bridge(convert, site, tmp_path):
    remote_port, port = site.mosquitto(), free_port()
    text = (tmp_path / "bridge.conf").read_text()
    config, report = convert(text.replace(" 1883", f" {port}").replace(":1890", f":{remote_port}"))
    assert "m.conf:4: note: retry_interval" in report
    assert (config.addresses, config.store.path) == ((f"tcp://127.0.0.1:{port}",), "")
    assert config.bridges[0].address == f"tcp://127.0.0.1:{remote_port}"
    site.serve(config)
    site.wait_for_log("plant-7 1 plant/7/down/#")
    local, remote = site.client(port, "down/t"), site.client(remote_port, "plant/7/up/t")
    for qos in (0, 1):
        for size in (4097, 4096):
            local.publish("up/t", bytes(size), qos)
            remote.publish("plant/7/down/t", bytes(size), qos)
        assert local.payloads(1) == remote.payloads(1) == [bytes(4096)]


@pytest.mark.parametrize(
    ("text", "key", "value"),
    [
        ("", "addresses", ("tcp://localhost:1883",)),
        ("", "auth.anonymous", "loopback"),
        ("", "limits.session_expiry_interval", 0xFFFFFFFF),
        ("password_file p", "auth.anonymous", "never"),
        ("max_connections 10", "auth.anonymous", "loopback"),
        ("bind_interface lo", "auth.anonymous", "never"),
        ("listener 1 ::1 # local\nport 2", "addresses", ("tcp://*:2", "tcp://[::1]:1")),
        ("listener 1\nsocket_domain ipv4", "addresses", ("tcp://0.0.0.0:1",)),
        ("listener 0 /run/m.sock", "addresses", ("unix:/run/m.sock",)),
        ("listener 1\nmax_connections 5", "capacity.maximum_connections", 5),
        ("message_size_limit 0", "limits.maximum_packet_size", MAXIMUM_PACKET_SIZE),
        ("message_size_limit 100000000", "limits.maximum_packet_size", 100_000_000 + (1 << 17)),
        ("listener 1\nmax_qos 1\nlistener 2\nmax_qos 0", "limits.maximum_qos", 0),
        ('password_file /a "b"\\ü😀 # c ', "auth.password_file", '/a "b"\\ü😀 # c'),
        ("listener 1\n# off\rallow_anonymous true\n", "auth.anonymous", "never"),
        ("use_username_as_clientid false\nlog_type error\nlog_type warning", "log.level", "warning"),
        ("log_type subscribe", "log.subscriptions", True),
        ("log_type subscribe", "log.packets", False),
        ("log_type all", "log.packets", True),
        ("log_type all\nlog_dest none", "log.packets", False),
        ("log_dest file /var/log/a b.log\nlog_dest stdout", "log.file", "/var/log/a b.log"),
        ("", "store.path", ""),
        ("persistence false", "store.path", ":memory:"),
        ("user mqtt", "store.path", ":memory:"),
        ("user mqtt", "user", "mqtt"),
        ("listener 1 lo\nprotocol websockets", "addresses", ("ws://127.0.0.1:1",)),
        ("listener 1 localhost\nprotocol websockets", "addresses", ("ws://localhost:1",)),
        ("listener 1\nbind_interface lo", "addresses", ("tcp://127.0.0.1:1",)),
        ("allow_anonymous true\nlistener 1\nlistener_allow_anonymous false", "auth.anonymous", "never"),
        ("persistence true\npersistence_location /a\npersistence_file b", "store.import_from", "/a/b"),
        ("persistent_client_expiration 90s\nenable_control_api false", "limits.session_expiry_interval", 90),
        ("listener 1\naccept_protocol_versions 4, 5", "protocol.mqtt_3_1", False),
        ("listener 1\naccept_protocol_versions 5\nlistener 2", "protocol.mqtt_3_1", True),
        ("listener 1\nprotocol websockets\nwebsockets_origin http://a", "websocket.origins", ("http://a",)),
        ("listener 1\nprotocol websockets", "tls.handshake_timeout", 90),
        ("", "limits.connect_timeout", 90),
        ("connection c\naddress a\ntopic # in 0 $x/y/ z/", "protocol.dollar_topics", ("$x/",)),
        ("connection c\naddress a\ntopic $SYS/# out", "protocol.dollar_topics", ()),
    ],
)
def test_values(convert, text, key, value):
    assert attrgetter(key)(convert(text)[0]) == value


@pytest.mark.parametrize(
    ("line", "key", "value", "warns"),
    [
        ("protocol websockets mqtt", "addresses", ("ws://*:1",), True),
        ("listener 2 127.0.0.1 extra", "addresses", ("tcp://*:1", "tcp://127.0.0.1:2"), True),
        ("max_connections = 50", "capacity.maximum_connections", Config().capacity.maximum_connections, True),
        ("max_queued_messages 50k", "limits.maximum_queued_messages", 50, True),
        ("max_queued_messages 50 60", "limits.maximum_queued_messages", 50, True),
        ("retain_available false ; off", "limits.retain_available", False, True),
        ("persistent_client_expiration 1h or so", "limits.session_expiry_interval", 3600, True),
        ("log_type error warning", "log.level", "error", True),
        ("max_packet_size 500000000", "limits.maximum_packet_size", MAXIMUM_PACKET_SIZE, False),
        ("use_username_as_clientid 0", "auth.user_name_as_client_id", False, False),
        ("upgrade_outgoing_qos 0", "addresses", ("tcp://*:1",), False),
    ],
)
def test_values_are_read_as_by_mosquitto(convert, line, key, value, warns):
    config, report = convert(f"listener 1\nallow_anonymous true\n{line}")
    assert (attrgetter(key)(config), ":3: warning" in report) == (value, warns)


@pytest.mark.parametrize("tls", ["", "certfile /c\nkeyfile /k\ncafile /a\nrequire_certificate true\n"])
def test_login_plugin_gets_one_error_that_names_the_nearest_logins(convert, tls):
    report = convert(f"listener 1\n{tls}auth_plugin /plugins/auth-plug.so\nauth_opt_backends http", 1)[1]
    (error,) = [line for line in report.splitlines() if ": error: " in line]
    assert "auth.http" in error and "auth.jwt" in error and "admits nobody without" not in report


@pytest.mark.parametrize("encoding", ["utf-8-sig", "cp1252"])
def test_untidy_file(convert, encoding):
    untidy = "# Küche\r\n\r\n  listener\t1884  \r\n\t# note\r\nallow_anonymous   true # why"
    assert convert(untidy, encoding=encoding) == convert("listener 1884\nallow_anonymous true\n")


def test_cafile_is_not_blamed_for_another_error(convert):
    report = convert("listener 1\ncafile a\ncertfile b\nkeyfile c\nuse_identity_as_username true", 1)[1]
    assert "needs require_certificate" in report and "without certfile" not in report


OPEN = "listener 1883\nallow_anonymous true\n"
USERS = "/usr/lib/mosquitto_password_file.so\nplugin_opt_password_file /users\n"
RULES = "C:\\Program Files\\mosquitto_acl_file.dll\nauth_opt_acl_file /rules\n"
BOTH = ("/users", "/rules")


@pytest.mark.parametrize(
    ("text", "files"),
    [
        (f"listener 1\nglobal_plugin {USERS}global_plugin {RULES}listener 2", [BOTH, BOTH]),
        (f"listener 1\nplugin {USERS}listener 2\nauth_plugin {RULES}", [BOTH, BOTH]),
        (
            f"per_listener_settings true\nlistener 1\nplugin {USERS}global_plugin {RULES}listener 2",
            [BOTH, ("", "/rules")],
        ),
        (
            f"plugin_load u {USERS}plugin_load r {RULES}listener 1\nplugin_use u\nlistener 2\nplugin_use r",
            [("/users", ""), ("", "/rules")],
        ),
    ],
)
def test_plugins_that_read_files(convert, text, files):
    config, _ = convert(text)
    pairs = zip(config.listener_settings, config.listener_acls, strict=True)
    assert [(each.auth.password_file, acl.file) for each, acl in pairs] == files


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("plugin.conf", "plugin.conf:3: error: plugin"),
        (OPEN + f"plugin {USERS}password_file /others", "only one password_file"),
        (OPEN + "plugin mosquitto_acl_file.so", "needs plugin_opt_acl_file"),
        (OPEN + f"plugin {RULES}plugin_opt_password_file a", ":5: error"),
        (OPEN + "plugin_use missing", ":3: error"),
        (OPEN + "plugin_opt_acl_file a", ":3: error"),
        (f"plugin_load u {USERS}plugin_use u\n" + OPEN, "belongs to no listener"),
        (f"plugin {USERS}per_listener_settings true\n" + OPEN, ":3: error"),
        (OPEN + "psk_hint a", "needs psk_file"),
        (OPEN + "psk_hint a\npsk_file bad.acl", "line 1"),
        (
            OPEN + "protocol websockets\nwebsockets_origin http://a\nlistener 2\nprotocol websockets",
            ":4: error",
        ),
        (OPEN + "mount_point a/", ":3: error: mount_point"),
        (OPEN + "bind_interface missing0", ":3: error"),
        ("listener 1 missing0\nprotocol websockets", "the interface missing0"),
        ("listener 9883\nprotocol http_api", "no listener for MQTT"),
        (OPEN + "clientid_prefixes a", ":3: error"),
        (OPEN + "acl_fiel a", ":3: error: acl_fiel: unknown"),
        (OPEN + "acl_file", ":3: error"),
        (OPEN + "acl_file bad.acl", "bad.acl"),
        (OPEN + "password_file bad.acl", ":3: error"),
        (OPEN + "allow_anonymous no", ":3: error"),
        (OPEN + "include_dir missing", ":3: error"),
        (OPEN + "per_listener_settings true", ":3: error"),
        (OPEN + "require_certificate true", "certfile"),
        (OPEN + "listener 70000", ":3: error"),
        (OPEN + "accept_protocol_versions 4, 6", ":3: error: accept_protocol_versions: expected a list"),
        (OPEN + "connection c\nremote_password=secret", ":4: error"),
        (OPEN + "connection c\nremote_password secret\ntopic #", "address is required"),
        (OPEN + "connection c\naddress 127.0.0.1\ntopic # sideways", ":5: error"),
        ("per_listener_settings true\nacl_file a\n" + OPEN, ":2: error"),
        ("listener 1\ncertfile c\nkeyfile k\ncafile a\nrequire_certificate true", ":5: error"),
    ],
)
def test_an_error_admits_nobody(convert, tmp_path, source, error):
    (tmp_path / "bad.acl").write_text("topic write notes/bob # his own\n")
    config, report = convert(source, status=1)
    assert error in report and "secret" not in report
    assert config == load(environ={}, sets=["auth.anonymous=never"])


@pytest.mark.parametrize(
    ("lines", "ciphers"),
    [
        ("", ""),
        ("bridge_cafile ca", "DEFAULT"),
        ("bridge_cafile ca\nbridge_ciphers AES128-SHA", "AES128-SHA"),
    ],
)
def test_bridge_keeps_its_ciphers(convert, lines, ciphers):
    assert convert(f"connection c\naddress a\ntopic #\n{lines}")[0].bridges[0].ciphers == ciphers


def test_http_api_becomes_the_dashboard_with_a_token(convert):
    config, report = convert(
        OPEN + "listener 9883\nprotocol http_api\nhttp_dir /usr/share/mosquitto/dashboard"
    )
    assert (config.addresses, config.http.listen) == (("tcp://*:1883",), "http://*:9883")
    assert len(config.http.token) >= 32
    assert ":4: warning: protocol" in report and config.http.token not in report


@pytest.mark.parametrize(("owner", "user"), [("mosquitto", "mosquitto"), ("ann", "")])
def test_default_user_is_chosen_if_it_owns_the_data(convert, monkeypatch, owner, user):
    monkeypatch.setattr(Path, "owner", lambda path: owner)
    config, report = convert("persistence true")
    assert (config.user, "pybroker stays root" in report) == (user, not user)


TLS = "certfile {0.server}\nkeyfile {0.server}\ncafile {0.ca}\n"
LISTENERS = [
    "",
    "allow_anonymous true",
    "password_file passwd",
    "password_file passwd\nallow_anonymous true",
    "include_dir more",  # its allow_anonymous does not belong to this listener
    TLS + "password_file passwd",
    TLS + "require_certificate true\npassword_file passwd",
    TLS + "require_certificate true\nallow_anonymous true",
    TLS + "require_certificate true\nuse_identity_as_username true",
    TLS.replace("cafile {0.ca}", "capath trusted") + "require_certificate true\nallow_anonymous true",
]


def test_the_same_clients_are_admitted_as_by_mosquitto(convert, site, certificates, tmp_path):
    mosquitto = require_tool("mosquitto")
    pub = require_tool("mosquitto_pub", install="mosquitto-clients")
    subprocess.run(["mosquitto_passwd", "-b", "-c", tmp_path / "passwd", "ann", "right"], check=True)
    ports = {}
    for lines in LISTENERS:
        while (port := free_port()) in ports:
            pass
        ports[port] = lines
    (tmp_path / "trusted").mkdir()
    shutil.copy(certificates.ca, tmp_path / "trusted" / "ca.pem")
    subprocess.run([require_tool("openssl"), "rehash", tmp_path / "trusted"], check=True)
    shutil.copy(certificates.stranger, tmp_path / "trusted" / "not-hashed.pem")
    (tmp_path / "more").mkdir()
    (tmp_path / "more" / "open.conf").write_text("allow_anonymous true\n")
    blocks = [f"listener {port} 127.0.0.1\n{lines.format(certificates)}\n" for port, lines in ports.items()]
    default = f"port {free_port()}\nbind_address 127.0.0.1\n"
    config, _ = convert(f"user {getpass.getuser()}\nper_listener_settings true\n{default}" + "".join(blocks))
    assert all("//127.0.0.1:" in address for address in config.addresses)

    def admitted():
        ca = ("--cafile", certificates.ca)
        holders = (certificates.client, certificates.stranger)
        identities = (ca, *((*ca, "--cert", each, "--key", each) for each in holders))
        for port, lines in ports.items():
            for tls in identities if "certfile" in lines else [()]:
                for login in ((), ("-u", "ann", "-P", "right"), ("-u", "ann", "-P", "wrong")):
                    command = [pub, "-h", "127.0.0.1", "-p", str(port), "-t", "t", "-n", *tls, *login]
                    if subprocess.run(command, capture_output=True, timeout=30).returncode == 0:
                        yield lines, tls, login

    with (
        site.log.open("w") as log,
        subprocess.Popen([mosquitto, "-c", "m.conf"], cwd=tmp_path, stderr=log) as server,
    ):
        try:
            site.wait_for_log("running")
            expected = set(admitted())
        finally:
            server.kill()
    site.serve(load(tmp_path / "broker.toml", {}, ["auth.failure_delay=0"]))
    assert set(admitted()) == expected != set()


@pytest.mark.parametrize("path", ["/", "/mqtt"])
def test_websocket_paths_and_acl(convert, site, path):
    port = free_port()
    text = f"listener {port} 127.0.0.1\nprotocol websockets\nallow_anonymous true\nacl_file home.acl"
    site.serve(convert(text)[0])
    client = Paho(transport="websockets")
    client.client.ws_set_options(path)
    assert client.connect("127.0.0.1", port).reason == 0
    site.stack.callback(client.close)
    assert client.publish("public/news", "x", 1) == 0x87

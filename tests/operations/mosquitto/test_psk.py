"""TLS with pre-shared keys. The daemon runs on a Python that has them, whichever runs the tests."""

import signal
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from broker import ConfigError
from broker.config import load
from broker.config.psk_file import read_keys
from broker.mqtt.listener_tls import load_tls
from tests.operations.mosquitto.support import WAIT, mosquitto, write_config
from tests.support.ports import free_port
from tests.support.process import ROOT, daemon
from tests.support.tools import require_tool

KEY = "00a1b2c3d4e5f60718293a4b5c6d7e8f"
KEYS = f"# meters\nmeter:{KEY}\nodd:abc\n"
WITH_EAGER_THREAD = (
    "import runpy; from broker.transport import handshake_thread as thread; "
    'thread.BURST_MARGIN_SECONDS = thread.QUIET_SHARE = 0; runpy.run_module("broker", run_name="__main__")'
)
HAS_PSK = getattr(ssl, "HAS_PSK", False)


@pytest.fixture
def serve(tmp_path):
    python = sys.executable
    if not HAS_PSK:
        python = require_tool(str(ROOT / "build/python3.14/bin/python"), "python3.14", install="Python 3.14")
    program = tmp_path / "pybroker"
    program.write_text(f'#!/bin/sh\nexec "{python}" -m broker "$@"\n')
    program.chmod(0o700)
    (tmp_path / "keys").write_text(KEYS)
    return lambda *flags: daemon(*flags, program=program)


def client(program, port, identity="meter", key=KEY):
    keys = ["--psk-identity", identity, "--psk", key] if identity else []
    return [require_tool(program, install="mosquitto-clients"), "-h", "127.0.0.1", "-p", str(port), *keys]


def publishes(command, topic_name="t"):
    arguments = ["-V", "5", "-q", "1", "-t", topic_name, "-m", "x", "-r"]
    result = subprocess.run([*command, *arguments], capture_output=True, timeout=WAIT)
    return result.returncode == 0 and not result.stderr


def test_the_same_clients_may_publish_as_with_mosquitto(serve, convert, tmp_path):
    subprocess.run(["mosquitto_passwd", "-b", "-c", tmp_path / "users", "ann", "right"], check=True)
    (tmp_path / "rules").write_text("pattern write %u/#\ntopic write anybody/#\n")
    blocks = [
        "use_identity_as_username true\npassword_file users\nacl_file rules",
        "password_file users\nacl_file rules",
        "allow_anonymous true",
        "",
    ]
    ports = [free_port() for _ in blocks]
    common = "127.0.0.1\npsk_hint plant\npsk_file keys"
    listeners = [f"listener {port} {common}\n{block}" for port, block in zip(ports, blocks, strict=True)]
    write_config(tmp_path, "per_listener_settings true", *listeners)

    def observe():
        keys = [("meter", KEY), ("odd", "0abc"), ("meter", KEY[:-1] + "0"), ("stranger", KEY), ("", "")]
        return {
            (ports.index(port), identity, len(login), topic_name)
            for port in ports
            for identity, key in keys
            for login in ([], ["-u", "ann", "-P", "right"])
            for topic_name in (("meter/t", "ann/t") if identity == "meter" else ("odd/t",))
            if publishes([*client("mosquitto_pub", port, identity, key), *login], topic_name)
        }

    with mosquitto(tmp_path):
        expected = observe()
    assert {(0, "meter", 4, "meter/t"), (0, "odd", 0, "odd/t"), (1, "meter", 4, "ann/t")} < expected
    convert("m.conf")
    with serve("-c", str(tmp_path / "broker.toml")) as run:
        run.until(run.out, "for clients with a key in")
        assert observe() == expected
        run.until(run.err, "wrong pre-shared key for .meter.")
        run.until(run.err, "no pre-shared key for .stranger.")


def test_reload_ends_the_connections_of_a_changed_key(serve, tmp_path):
    with serve("--listen", "tls://127.0.0.1:0", "--set", f"tls.psk_file={tmp_path}/keys") as run:
        port = run.port()
        assert publishes(client("mosquitto_pub", port))
        command = [*client("mosquitto_sub", port), "-V", "5", "-t", "t", "-W", str(WAIT)]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as subscriber:
            assert subscriber.stdout.readline() == b"x\n"
            (tmp_path / "keys").write_text("meter:1234\n")
            run.process.send_signal(signal.SIGHUP)
            run.until(run.err, "the pre-shared key was removed or changed")
            subscriber.kill()
        assert not publishes(client("mosquitto_pub", port))
        assert publishes(client("mosquitto_pub", port, key="1234"))


def test_identity_needs_its_key_beside_a_certificate_and_survives_resumption(serve, tmp_path, certificates):
    sets = [f"tls.psk_file={tmp_path}/keys", f"tls.certificate={certificates.server}", "auth.anonymous=never"]
    with serve("--listen", "tls://127.0.0.1:0", *(f"--set={each}" for each in sets)) as run:
        command = [require_tool("openssl"), "s_client", "-connect", f"127.0.0.1:{run.port()}", "-ign_eof"]

        def connect(*flags):
            packets = b"\x10\x0c\0\4MQTT\4\2\0\0\0\0" + b"\xe0\0"
            return subprocess.run([*command, *flags], input=packets, capture_output=True, timeout=WAIT).stdout

        accepted, refused = b"\x20\2\0\0", b"\x20\2\0\5"
        meter = ("-psk_identity", "meter", "-psk", KEY)
        wrong = ("-psk_identity", "meter", "-psk", "1234")
        for suite in ("PSK-AES128-CBC-SHA", "PSK-AES128-CCM", "ECDHE-PSK-CHACHA20-POLY1305"):
            assert accepted in connect(*meter, "-cipher", suite, "-sess_out", tmp_path / "session")
        resumed = connect(*meter, "-sess_in", tmp_path / "session")
        assert b"Reused" in resumed and accepted in resumed
        assert refused in connect(*wrong, "-cipher", "ECDHE+AESGCM", "-sess_out", tmp_path / "session")
        assert refused in connect(*wrong, "-sess_in", tmp_path / "session")
        assert accepted not in connect(*wrong, "-tls1_3", "-ciphersuites", "TLS_AES_256_GCM_SHA384")


def test_each_client_of_a_burst_gets_its_own_identity(serve, tmp_path):
    names = [f"meter-{number}" for number in range(12)]
    (tmp_path / "keys").write_text("".join(f"{name}:{name.encode().hex()}\n" for name in names))
    (tmp_path / "rules").write_text("pattern write %u\n")
    sets = [f"tls.psk_file={tmp_path}/keys", f"acl.file={tmp_path}/rules"]
    program = tmp_path / "pybroker"
    program.write_text(program.read_text().replace("-m broker", f"-c '{WITH_EAGER_THREAD}'"))
    with serve("--listen", "tls://127.0.0.1:0", *(f"--set={each}" for each in sets)) as run:
        port = run.port()
        commands = [client("mosquitto_pub", port, name, name.encode().hex()) for name in names]
        with ThreadPoolExecutor(len(names)) as pool:
            assert all(pool.map(publishes, commands, names))
        assert not publishes(commands[0], names[1])


def test_older_python_says_what_is_needed(tmp_path, monkeypatch):
    monkeypatch.setattr(ssl, "HAS_PSK", False, raising=False)
    (tmp_path / "keys").write_text(KEYS)
    with pytest.raises(ConfigError, match=r"tls\.psk_file needs Python 3\.13"):
        load_tls(load(None, {}, [f"tls.psk_file={tmp_path}/keys"], ["tls://127.0.0.1:0"]))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "cp1252"])
def test_untidy_file(tmp_path, encoding):
    (tmp_path / "keys").write_bytes("# Küche\r\n\r\n a b : 00FF \r\na b:00ff\r\nodd:abc".encode(encoding))
    assert read_keys(str(tmp_path / "keys")) == {"a b": b"\0\xff", "odd": b"\x0a\xbc"}


@pytest.mark.parametrize(
    "line", ["cafe", "b:", ":cafe", "b:0xcafe", "b:ca:fe", "b:cafe # x", "a:cafe", "\xfc:cafe"]
)
def test_bad_line_is_named_without_its_key(tmp_path, line):
    (tmp_path / "keys").write_bytes(f"a:00\n{line}\n".encode("latin-1"))
    with pytest.raises(ConfigError, match="keys, line 2") as caught:
        read_keys(str(tmp_path / "keys"))
    assert "cafe" not in str(caught.value)

"""Verifying, old and slow clients get from an imported listener what they got from mosquitto."""

import shutil
import socket
import ssl
import subprocess
import time
import warnings

import pytest
import trustme

from broker import ConfigError
from broker.config import load
from broker.mqtt.listener_tls import load_tls
from tests.operations.mosquitto.support import WAIT, mosquitto, write_config
from tests.support.ports import free_port
from tests.support.tools import require_tool

CONNECT = b"\x10\x0c\0\4MQTT\4\2\0\0\0\0"
CONNACK = b"\x20\2\0\0"
FILES = "certfile cert.pem\nkeyfile privkey.pem\n"


def issue(folder, root):
    """Write the files as certbot does, with a new intermediate authority."""
    intermediate = root.create_child_ca()
    leaf = intermediate.issue_cert("localhost", key_type=trustme.KeyType.RSA)
    leaf.cert_chain_pems[0].write_to_path(folder / "cert.pem")
    leaf.private_key_pem.write_to_path(folder / "privkey.pem")
    intermediate.cert_pem.write_to_path(folder / "chain.pem")
    (folder / "hashed").mkdir(exist_ok=True)
    shutil.copy(folder / "chain.pem", folder / "hashed")
    subprocess.run([require_tool("openssl"), "rehash", folder / "hashed"], check=True)


@pytest.fixture
def root(tmp_path):
    root = trustme.CA()
    issue(tmp_path, root)
    return root


def client_context(root, ciphers=None, version=ssl.TLSVersion.TLSv1_2):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    root.configure_trust(context)
    if ciphers:
        context.set_ciphers(ciphers)
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            context.minimum_version = context.maximum_version = version
    return context


def handshake(port, context):
    """Return the chosen suite, or None."""
    with socket.create_connection(("127.0.0.1", port), WAIT) as sock:
        try:
            with context.wrap_socket(sock, server_hostname="localhost") as tls:
                return tls.cipher()[0]
        except (ssl.SSLError, ConnectionError):
            return None


def listen(folder, *blocks):
    ports = [free_port() for _ in blocks]
    lines = [f"listener {port} 127.0.0.1\n{FILES}{block}" for port, block in zip(ports, blocks, strict=True)]
    write_config(folder, "allow_anonymous true", *lines)
    return ports


def test_chain_is_completed_also_after_a_renewal(convert, site, tmp_path, root):
    blocks = ["cafile chain.pem", "capath hashed", "", "cafile chain.pem\nprotocol websockets"]
    ports = listen(tmp_path, *blocks[:3])  # not every build of mosquitto has WebSocket

    def verified():
        return [bool(handshake(port, client_context(root))) for port in ports]

    with mosquitto(tmp_path):
        assert verified() == [True, True, False]
    ports = listen(tmp_path, *blocks)
    running = site.serve(convert("m.conf")[0])
    assert verified() == [True, True, False, True]
    root = trustme.CA()
    issue(tmp_path, root)
    running.run(running.broker.reload())
    assert verified() == [True, True, False, True]


def test_chain_is_never_trusted_for_clients(tmp_path, root):
    root.cert_pem.write_to_path(tmp_path / "clients.pem")
    files = {"certificate": "cert", "key": "privkey", "chain": "chain", "client_ca": "clients"}
    sets = [f"tls.{key}={tmp_path / name}.pem" for key, name in files.items()]
    with pytest.raises(ConfigError, match="would be trusted for client certificates"):
        load_tls(load(None, {}, [*sets, "tls.client_certificates=required"]))


def test_suites_of_mosquitto_are_accepted_and_strong_ones_preferred(convert, site, tmp_path, root):
    (port,) = listen(tmp_path, "cafile chain.pem")
    everything = client_context(root, "ALL:!PSK:!SRP:!aNULL:!aECDSA:!aDSS").get_ciphers()
    names = [each["name"] for each in everything if each["protocol"] != "TLSv1.3"]

    def accepted():
        return {name for name in names if handshake(port, client_context(root, name))}

    with mosquitto(tmp_path):
        expected = accepted()
    assert {"AES128-SHA", "AES256-SHA256", "ECDHE-RSA-AES128-SHA"} <= expected
    running = site.serve(convert("m.conf")[0])
    assert expected <= accepted()
    strong = "ECDHE-RSA-AES128-GCM-SHA256"
    assert handshake(port, client_context(root, f"AES256-SHA:DHE-RSA-AES256-SHA:{strong}")) == strong

    running.run(running.broker.stop())
    site.serve(load(tmp_path / "broker.toml", {}, ["tls.ciphers="]))
    assert all(name.startswith("ECDHE") and not name.endswith("SHA") for name in accepted())


def test_tls_1_1_only_where_it_is_asked_for(convert, site, tmp_path, root, caplog):
    old, new = listen(tmp_path, "cafile chain.pem\ntls_version tlsv1.1", "cafile chain.pem")
    site.serve(convert("m.conf")[0])
    device = client_context(root, "DEFAULT:@SECLEVEL=0", ssl.TLSVersion.TLSv1_1)
    assert handshake(old, device) and handshake(old, client_context(root))
    assert not handshake(new, device)
    assert f"{old} accepts TLS 1.1" in caplog.text


def test_encrypted_key_names_the_command_that_decrypts_it(tmp_path, root):
    command = ["openssl", "pkey", "-in", "privkey.pem", "-aes128", "-passout", "pass:word", "-out", "my key"]
    subprocess.run(command, cwd=tmp_path, check=True)
    certificate = f"tls.certificate={tmp_path}/cert.pem"
    with pytest.raises(ConfigError, match="is encrypted") as caught:
        load_tls(load(None, {}, [certificate, f"tls.key={tmp_path}/my key"]))
    advice = str(caught.value).split("`")[1]
    subprocess.run(f"{advice} -passin pass:word", shell=True, cwd=tmp_path, check=True)
    assert load_tls(load(None, {}, [certificate, f"tls.key={tmp_path}/plain.key"]))


@pytest.mark.full
@pytest.mark.parametrize("is_imported", [True, False])
def test_slow_modem(convert, site, tmp_path, root, is_imported):
    (port,) = listen(tmp_path, "cafile chain.pem")

    def connect_slowly():
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = client_context(root, "DEFAULT").wrap_bio(incoming, outgoing, server_hostname="localhost")
        with socket.create_connection(("127.0.0.1", port), WAIT) as sock:

            def complete(step, delay):
                while True:
                    try:
                        return step()
                    except ssl.SSLWantReadError:
                        if outgoing.pending:
                            time.sleep(delay)
                            sock.sendall(outgoing.read())
                        data = sock.recv(65536)
                        assert data
                        incoming.write(data)

            complete(tls.do_handshake, 6)
            tls.write(CONNECT)
            return complete(tls.read, 15)

    config, _ = convert("m.conf")
    if is_imported:
        with mosquitto(tmp_path):
            assert connect_slowly() == CONNACK
    else:
        lines = (tmp_path / "broker.toml").read_text().splitlines()
        (tmp_path / "broker.toml").write_text("\n".join(each for each in lines if "_timeout" not in each))
        config = load(tmp_path / "broker.toml", {})
    site.serve(config)
    assert connect_slowly() == CONNACK

"""Runs one configuration on both brokers, and compares what clients see."""

import re
import subprocess
from contextlib import closing

import pytest

from broker.packet.enums import Version
from broker.packet.packets import Publish
from tests.operations.mosquitto.support import Wire, mosquitto, write_config
from tests.support.paho import Paho
from tests.support.ports import free_port
from tests.support.tools import require_tool

TOPICS = ("dev/ann/t", "dev/bob/t", "public/t")
MISSING_SYS_TOPICS = {"$SYS/broker/packet/out/count", "$SYS/broker/packet/out/bytes"}  # of mosquitto 2.1


def test_each_listener_has_its_own_acl(convert, site, tmp_path):
    subprocess.run(["mosquitto_passwd", "-b", "-c", tmp_path / "users", "ann", "right"], check=True)
    (tmp_path / "devices.acl").write_text("pattern readwrite dev/%u/#\ntopic read end\npattern read end\n")
    (tmp_path / "guests.acl").write_text("topic read public/#\ntopic read end\n")
    application, devices, guests = ports = [free_port() for _ in range(3)]
    write_config(
        tmp_path,
        "per_listener_settings true",
        f"listener {application} 127.0.0.1\nallow_anonymous true",
        f"listener {devices} 127.0.0.1\npassword_file users\nacl_file devices.acl",
        f"listener {guests} 127.0.0.1\nallow_anonymous true\nacl_file guests.acl",
    )

    def connect(port):
        return Wire(port, user_name="ann", password=b"right") if port == devices else Wire(port)

    def observe():
        readers = {port: connect(port) for port in ports}
        for reader in readers.values():
            reader.subscribe("#", 0)
        for port in ports:
            with connect(port) as writer:
                for topic_name in TOPICS:
                    writer.publish(topic_name, str(port).encode())
        with connect(application) as writer:
            writer.publish("end")
        seen = {}
        for port, reader in readers.items():
            with reader:
                seen[port] = [(each.topic_name, int(each.payload)) for each in reader.read_until("end")]
        return seen

    with mosquitto(tmp_path):
        expected = observe()
    assert [len(expected[port]) for port in ports] == [4, 2, 1]
    config, report = convert("m.conf")
    assert report.count("the ACL treats these clients as anonymous") == 1
    site.serve(config)
    assert observe() == expected


def test_sys_topics_have_the_names_and_forms_of_mosquitto(convert, site, tmp_path):
    port = free_port()
    write_config(tmp_path, "sys_interval 1", f"listener {port} 127.0.0.1", "allow_anonymous true")

    def observe():
        forms = {}
        with Wire(port) as client:
            client.subscribe("$SYS/#", 0)
            uptimes = 0
            while uptimes < 3:  # one whole update lies between the second and the third
                message = client.read()
                uptimes += message.topic_name.endswith("/uptime")
                text = re.sub(r"^\w+ version .*", "a version", message.payload.decode())
                forms[message.topic_name] = re.sub(r"[0-9]+", "0", text)
        return forms

    with mosquitto(tmp_path):
        expected = observe()
    site.serve(convert("m.conf")[0])
    assert len(expected) >= 45
    assert dict(expected.items() - observe().items()).keys() <= MISSING_SYS_TOPICS


def test_dollar_topics_of_bridges_and_rules_stay_usable(convert, site, tmp_path):
    remote_port, port = site.mosquitto(), free_port()
    (tmp_path / "rules").write_text("topic $app/#\ntopic read $other/#\ntopic write #\ntopic write $aws/#\n")
    bridge = f"connection aws\naddress 127.0.0.1:{remote_port}\ntopic $aws/things/+/shadow/update out 1"
    write_config(tmp_path, f"listener {port} 127.0.0.1", "allow_anonymous true", "acl_file rules", bridge)
    config, _ = convert("m.conf")
    assert config.protocol.dollar_topics == ("$app/", "$aws/")
    remote = site.client(remote_port, "$aws/#")
    site.serve(config)
    with Wire(port, version=Version.MQTT_3_1_1) as device:
        device.publish("$aws/things/a/shadow/update", b"on")
    assert remote.payloads(1) == [b"on"]


def test_payload_bytes_are_counted_as_by_mosquitto(convert, site, tmp_path):
    port = free_port()
    write_config(tmp_path, "sys_interval 1", f"listener {port} 127.0.0.1", "allow_anonymous true")

    def received():
        with Wire(port) as client:
            client.publish("a", bytes(1000), content_type="text/plain")
            client.send(*[Publish("a", bytes(200))] * 5, Publish("b", bytes(30), retain=True))
            client.subscribe("$SYS/broker/publish/bytes/received", 0)
            while (count := int(client.read().payload)) < 2030:
                pass
            return count

    with mosquitto(tmp_path):
        assert received() == 2030
    site.serve(convert("m.conf")[0])
    assert received() == 2030


@pytest.mark.parametrize("version", [Version.MQTT_3_1_1, Version.MQTT_5])
def test_user_name_becomes_the_client_id_on_one_listener(convert, site, tmp_path, version):
    subprocess.run(["mosquitto_passwd", "-b", "-c", tmp_path / "users", "ann", "right"], check=True)
    (tmp_path / "rules").write_text("pattern write dev/%c\n")
    verified, unverified, plain = (free_port() for _ in range(3))
    write_config(
        tmp_path,
        "per_listener_settings true",
        f"listener {verified} 127.0.0.1\npassword_file users\nacl_file rules\nuse_username_as_clientid true",
        f"listener {unverified} 127.0.0.1\nallow_anonymous true\nuse_username_as_clientid true",
        f"listener {plain} 127.0.0.1\nallow_anonymous true",
    )

    def visit(port, client_id, user_name):
        login = {"user_name": user_name, "password": b"right"} if user_name else {}
        with Wire(port, client_id, version, expiry=60 if client_id else 0, **login) as client:
            answer = client.connack
            assigned = (answer.properties or {}).get("assigned_client_identifier")
            if answer.reason_code:
                return "refused"
            is_denied = [client.publish(f"dev/{name}") == 0x87 for name in ("ann", "one")]
            return answer.session_present, assigned, is_denied

    def observe():
        visits = [(verified, "one", "ann"), (verified, "two", "ann"), (verified, "", "ann")]
        visits += [(unverified, "one", None), (unverified, "one", "bob"), (unverified, "two", "bob")]
        visits += [(plain, "three", "eve"), (plain, "four", "eve")]
        return [visit(*each) for each in visits]

    with mosquitto(tmp_path):
        expected = observe()
    assert [each[0] for each in expected] == [False, True, False, "r", False, True, False, False]
    site.serve(convert("m.conf")[0])
    assert observe() == expected


@pytest.mark.parametrize(
    "subject",
    [
        "/C=GB/ST=Kent/L=Deal/O=Plant/OU=Hall 2/CN=pump/emailAddress=pump@example.org",
        r'/O=Smith, Sons & "Co" <1>;/OU=a\+b\\c=d/CN=#1 ',
        "/DC=org/DC=example/UID=7+CN=Küche/street=High/SN=s/GN=g/serialNumber=12/title= t",
    ],
)
def test_subject_becomes_the_user_name(convert, site, certificates, tmp_path, subject):
    def openssl(*arguments):
        command = [require_tool("openssl"), *arguments]
        return subprocess.run(command, cwd=tmp_path, check=True, capture_output=True, text=True).stdout

    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "c.key")
    openssl("req", "-x509", *key, "-out", "c.pem", "-utf8", "-multivalue-rdn", "-subj", subject)
    name = openssl("x509", "-in", "c.pem", "-noout", "-subject", "-nameopt", "RFC2253")[len("subject=") : -1]
    (tmp_path / "rules").write_text(f"user {name}\ntopic write mine\n")
    port = free_port()
    write_config(
        tmp_path,
        f"acl_file rules\nlistener {port} 127.0.0.1\ncertfile {certificates.server}",
        f"keyfile {certificates.server}\ncafile c.pem\nrequire_certificate true",
        "use_subject_as_username true",
    )

    def observe():
        client = Paho()
        client.client.tls_set(certificates.ca, tmp_path / "c.pem", tmp_path / "c.key")
        assert client.connect("127.0.0.1", port).reason == 0
        with closing(client):
            return [client.publish(topic_name, "x", 1) == 0x87 for topic_name in ("mine", "other")]

    with mosquitto(tmp_path):
        assert observe() == [False, True]
    site.serve(convert("m.conf")[0])
    assert observe() == [False, True]


def test_sys_interval_0_hides_the_statistics(convert, site, tmp_path):
    port = free_port()
    write_config(tmp_path, "sys_interval 0", f"listener {port} 127.0.0.1", "allow_anonymous true")

    def observe():
        with Wire(port) as client:
            codes = [client.subscribe(topic_filter, 0) for topic_filter in ("end", "$SYS/broker/clients/#")]
            client.send(Publish("end", b""))
            return codes, client.read_until("end")

    with mosquitto(tmp_path):
        assert observe() == ([0, 0], [])
    site.serve(convert("m.conf")[0])
    assert observe() == ([0, 0], [])

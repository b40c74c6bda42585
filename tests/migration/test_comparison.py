"""Runs one configuration on both brokers, and compares what clients see."""

import re
import subprocess

from tests.migration.support import Wire, mosquitto, write_config
from tests.support.ports import free_port

TOPICS = ("dev/ann/t", "dev/bob/t", "public/t")
# mosquitto(8) lists neither. Counting payload bytes would cost every message time.
MISSING_SYS_TOPICS = {"$SYS/broker/publish/bytes/received", "$SYS/broker/publish/bytes/sent"}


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
    assert dict(expected.items() - observe().items()).keys() == MISSING_SYS_TOPICS

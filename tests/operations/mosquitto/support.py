"""Runs one configuration on mosquitto and on pybroker, with a client that sends exactly what it is told."""

import getpass
import os
import socket
import subprocess
from contextlib import contextmanager

from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import Connect, Pingreq, Pingresp, Puback, Publish, Subscribe, SubscribeRequest
from broker.packet.reader import PacketReader
from tests.conformance.client import Raw
from tests.conformance.transports import Tcp
from tests.support.mosquitto import stop_mosquitto
from tests.support.tools import require_tool
from tests.support.waiting import wait_until

WAIT = 30


def write_config(folder, *lines):
    (folder / "m.conf").write_text("\n".join([f"user {getpass.getuser()}", *lines, ""]))


@contextmanager
def mosquitto(folder):
    """Run the folder's m.conf, and stop so that mosquitto saves its data. $MOSQUITTO names another build."""
    program = os.environ.get("MOSQUITTO") or require_tool("mosquitto")
    log = folder / "stderr.log"
    with (
        log.open("w") as file,
        subprocess.Popen([program, "-c", "m.conf"], cwd=folder, stderr=file) as server,
    ):
        try:
            wait_until(lambda: "running" in log.read_text() or server.poll() is not None)
            assert server.poll() is None, log.read_text()
            yield server
            stop_mosquitto(server)
        finally:
            server.kill()


class Wire:
    """A `Raw` client that speaks in the broker's packet classes. It acknowledges nothing by itself."""

    def __init__(self, port, client_id="", version=Version.MQTT_5, expiry=0, **options):
        self.raw = Raw(Tcp(f"tcp://127.0.0.1:{port}", timeout=WAIT), int(version))
        self.version = version
        self.decoder = PacketReader(from_client=False)
        self.decoder.version = version
        if expiry and version is Version.MQTT_5:
            options["properties"] = {"session_expiry_interval": expiry}
        self.connack = self.ask(Connect(client_id, version, not expiry, **options))

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.close()

    def close(self):
        """Return once the broker has noticed."""
        self.raw.transport.sock.shutdown(socket.SHUT_WR)
        while self.raw.transport.recv(WAIT):
            pass
        self.raw.close()

    def send(self, *packets):
        self.raw.send(*(encode(packet, self.version) for packet in packets))

    def read(self):
        (packet,) = self.decoder.feed(self.raw.recv(WAIT).raw)
        return packet

    def ask(self, packet):
        self.send(packet)
        return self.read()

    def subscribe(self, topic_filter, qos=1, properties=None, **options):
        request = SubscribeRequest(topic_filter, qos, **options)
        return self.ask(Subscribe(1, [request], properties or {})).reason_codes[0]

    def publish(self, topic_name, payload=b"x", retain=False, **properties):
        """Publish at QoS 1, and return the Reason Code."""
        self.send(Publish(topic_name, payload, 1, retain, packet_id=1, properties=properties))
        while not isinstance(packet := self.read(), Puback):
            pass
        return packet.reason_code

    def read_until(self, topic_name):
        """Return the packets before the next message on this topic."""
        packets = []
        while getattr(packet := self.read(), "topic_name", None) != topic_name:
            packets.append(packet)
        return packets

    def ping(self):
        assert self.ask(Pingreq()) == Pingresp()

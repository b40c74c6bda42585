"""The real Paho C and Paho Java clients against a served mosquitto.conf.

Each program in paho/ takes the broker's address and the milliseconds that its handler sleeps. It connects as
"device", with a persistent session and a will. It then reads lines of `subscribe FILTER QOS` and
`publish TOPIC QOS PAYLOAD`, and disconnects at the end of its input. It prints `done` after connecting and
after each command, and `message TOPIC QOS RETAIN PAYLOAD` for each message. Any other output is a failure.
"""

import subprocess
import threading
from contextlib import ExitStack
from pathlib import Path
from queue import Queue

import pytest

from tests.conformance.client import Raw
from tests.conformance.transports import Tcp
from tests.operations.mosquitto.support import write_config
from tests.support.kafka import download_jars
from tests.support.ports import free_port
from tests.support.process import daemon
from tests.support.tools import require, require_tool

pytestmark = pytest.mark.full

SOURCES = Path(__file__).parent / "paho"
JAVA_LIBRARIES = {
    "3": "org.eclipse.paho:org.eclipse.paho.client.mqttv3:1.2.5",
    "5": "org.eclipse.paho:org.eclipse.paho.mqttv5.client:1.2.5",
}
WAIT_SECONDS = 60


class Device:
    """One run of a client program."""

    def __init__(self, process):
        self.process = process
        self.answers = Queue()
        self.messages = Queue()
        self.reader = threading.Thread(target=self._read)
        self.reader.start()

    def _read(self):
        for line in self.process.stdout:
            (self.messages if line.startswith("message ") else self.answers).put(line.strip())

    def expect_done(self):
        assert self.answers.get(timeout=WAIT_SECONDS) == "done"

    def run(self, command):
        print(command, file=self.process.stdin, flush=True)
        self.expect_done()

    def receive(self, count):
        return [self.messages.get(timeout=WAIT_SECONDS).removeprefix("message ") for _ in range(count)]

    def disconnect(self):
        """End the program, which must have printed nothing unexpected."""
        self.process.stdin.close()
        status = self.process.wait(WAIT_SECONDS)
        self.reader.join()
        assert (status, list(self.answers.queue), list(self.messages.queue)) == (0, [], [])

    def kill(self):
        self.process.kill()
        self.reader.join()


@pytest.fixture(scope="module", params=["c-3", "c-5", "java-3", "java-5"])
def program(request, tmp_path_factory):
    """Compile a client. Return the words of its command before and after the common arguments."""
    language, version = request.param.split("-")
    folder = tmp_path_factory.mktemp("paho")
    if language == "c":
        require(Path("/usr/include/MQTTClient.h").exists(), "libpaho-mqtt-dev")
        compiler = require_tool("cc", install="gcc")
        subprocess.run([compiler, SOURCES / "client.c", "-o", folder / "client", "-lpaho-mqtt3c"], check=True)
        return [folder / "client"], [version]
    compiler = require_tool("javac", install="default-jdk-headless")
    class_path = f"{download_jars(JAVA_LIBRARIES[version])}/*:{folder}"
    subprocess.run([compiler, "-cp", class_path, "-d", folder, SOURCES / f"Client{version}.java"], check=True)
    return [require_tool("java"), "-cp", class_path, f"Client{version}"], []


@pytest.fixture
def address(tmp_path):
    port = free_port()
    write_config(tmp_path, f"listener {port} 127.0.0.1", "allow_anonymous true")
    with daemon("-c", "m.conf", cwd=tmp_path, STATE_DIRECTORY=str(tmp_path / "state")) as broker:
        broker.until(broker.out, "try:")
        yield f"tcp://127.0.0.1:{port}"


@pytest.fixture
def peer(address):
    """The device's counterpart."""
    client = Raw(Tcp(address, timeout=WAIT_SECONDS))
    client.connect("peer")
    client.auto_ack = True
    yield client
    client.close()


@pytest.fixture
def start_device(program, address):
    def start(handler_milliseconds=0):
        before, after = program
        command = [*before, address, str(handler_milliseconds), *after]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        device = Device(cleanup.enter_context(process))
        cleanup.callback(device.kill)
        device.expect_done()
        return device

    with ExitStack() as cleanup:
        yield start


def test_messages_go_both_ways_at_each_qos(start_device, peer):
    peer.subscribe("up", qos=2)
    device = start_device()
    device.run("subscribe down 2")
    for qos in (0, 1, 2):
        peer.publish("down", f"order-{qos}", qos)
        assert device.receive(1) == [f"down {qos} 0 order-{qos}"]
        device.run(f"publish up {qos} reading-{qos}")
        peer.expect("PUBLISH", topic_name="up", qos=qos, payload=f"reading-{qos}")
    device.disconnect()


def test_will_is_published_only_if_the_client_is_lost(start_device, peer):
    peer.subscribe("will", qos=2)
    start_device().disconnect()
    device = start_device()
    peer.expect_nothing()
    device.kill()
    peer.expect("PUBLISH", topic_name="will", qos=1, payload="gone")


@pytest.mark.parametrize("qos", [1, 2])
def test_resumed_session_gets_its_backlog_in_order(start_device, peer, qos):
    device = start_device()
    device.run(f"subscribe down {qos}")
    device.disconnect()
    for number in range(200):
        peer.publish("down", str(number), qos)
    device = start_device(handler_milliseconds=5)
    assert device.receive(200) == [f"down {qos} 0 {number}" for number in range(200)]
    device.disconnect()


def test_slow_handler_gets_400_retained_values_and_a_second_filter(start_device, peer):
    """The handler needs 16 s in all. Paho C waits 10 s for a SUBACK, so that must not follow all values."""
    for number in range(400):
        peer.publish(f"state/{number}", str(number), 1, retain=True)
    device = start_device(handler_milliseconds=40)
    device.run("subscribe state/# 1")
    device.run("subscribe down 1")
    assert set(device.receive(400)) == {f"state/{number} 1 1 {number}" for number in range(400)}
    peer.publish("down", "order", 1)
    assert device.receive(1) == ["down 1 0 order"]
    device.disconnect()

"""Numbered messages between clients that keep their sessions, reconnect and move between nodes."""

from __future__ import annotations

import contextlib
import functools
import os
import select
import socket
import threading
import time
from collections import Counter

from broker.packet import packets
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.reader import PacketReader
from tests.cluster.harness import KEPT
from tests.support.nats import WAIT_SECONDS
from tests.support.waiting import wait_until

MESSAGES_PER_SECOND = {1: 700, 2: 50}  # by QoS
WINDOW = {1: 1000, 2: 10}
UNAVAILABLE = (0x88, 0x89)


def measure_slowdown():
    """Return the divisor for a load that assumes half a core for each node. It is 1 on an idle machine."""
    divisor = max(1, round(os.getloadavg()[0] / os.cpu_count() / 2, 1))
    if divisor > 1 and "SLOWDOWN_LOG" in os.environ:
        record_slowdown(os.environ["SLOWDOWN_LOG"], divisor)
    return divisor


@functools.cache
def record_slowdown(path, divisor):
    """Write each divisor once. tests/parts.sh prints the largest in the part's result."""
    with open(path, "a") as file:
        print(divisor, file=file)


class RoamingClient(threading.Thread):
    """Keeps connecting to the node that it was last given. Its session must exist already."""

    def __init__(self, client_id, node):
        super().__init__(name=client_id, daemon=True)
        self.port = node.port()
        self.login = node.login
        self.connected_port = None
        self.disconnect_codes = []
        self.error = None
        self._is_closed = False
        node.cluster.cleanup.callback(self.close)
        self.start()

    def close(self):
        self._is_closed = True
        self.join()

    def run(self):
        # A connection stays open when the client moves, so that the next node has to take it over.
        with contextlib.ExitStack() as sockets:
            while not self._is_closed:
                try:
                    if port := self.port:
                        stream = socket.create_connection(("127.0.0.1", port), WAIT_SECONDS)
                        self._converse(sockets.enter_context(stream), port)
                        continue
                except OSError:
                    pass
                except Exception as error:
                    self.error = error
                    return
                finally:
                    self.connected_port = None
                sockets.close()
                time.sleep(0.1)

    def _converse(self, stream, port):
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        reader = PacketReader(from_client=False)
        reader.version = Version.MQTT_5
        properties = {"session_expiry_interval": 3600}
        output = [packets.Connect(self.name, clean_start=False, properties=properties, **self.login)]
        while self.port == port and not self._is_closed:
            if self.connected_port:
                output += self.produce()
            if output:
                stream.sendall(b"".join(encode(packet, Version.MQTT_5) for packet in output))
                output.clear()
            time.sleep(0.01)
            if not select.select([stream], [], [], 0)[0]:
                continue
            if not (data := stream.recv(1 << 20)):
                raise ConnectionResetError
            for packet in reader.feed(data):
                if isinstance(packet, packets.Connack):
                    if packet.reason_code in UNAVAILABLE:
                        raise ConnectionRefusedError
                    assert packet.session_present, f"{self.name} did not get its session: {packet}"
                    self.connected_port = port
                    output += self.resend()
                elif isinstance(packet, packets.Disconnect):
                    assert packet.reason_code in (*UNAVAILABLE, 0x8B, 0x8E), f"{self.name} got {packet}"
                    self.disconnect_codes.append(packet.reason_code)
                else:
                    output += self.answer(packet)
            assert reader.error is None

    def produce(self):
        return ()

    def resend(self):
        return ()


class Publisher(RoamingClient):
    """Publishes 0, 1, 2 and so on to `load/<qos>` until it has sent `limit` messages."""

    def __init__(self, node, qos):
        self.qos = qos
        self.sent = 0
        self.acknowledged = 0
        self.limit = 1_000_000
        self._unfinished = {}
        self._due = time.monotonic()
        node.connect(f"publisher-{qos}", **KEPT).close()
        super().__init__(f"publisher-{qos}", node)

    def produce(self):
        now = time.monotonic()
        self._due = max(self._due, now - 0.5)
        while self._due < now and len(self._unfinished) < WINDOW[self.qos] and self.sent < self.limit:
            packet = packets.Publish(
                f"load/{self.qos}",
                b"%d" % self.sent,
                self.qos,
                packet_id=self.sent % (2 * WINDOW[self.qos]) + 1,
            )
            self._unfinished[packet.packet_id] = packet
            self._due += measure_slowdown() / MESSAGES_PER_SECOND[self.qos]
            self.sent += 1
            yield packet

    def resend(self):
        for packet in self._unfinished.values():
            if isinstance(packet, packets.Publish):
                packet.dup = True
            yield packet

    def answer(self, packet):
        is_repeated_release = isinstance(packet, packets.Pubcomp) and packet.reason_code == 0x92
        assert packet.reason_code == 0 or is_repeated_release, f"{self.name} got {packet}"
        if isinstance(packet, packets.Pubrec):
            self._unfinished[packet.packet_id] = packets.Pubrel(packet.packet_id)
            yield packets.Pubrel(packet.packet_id)
        else:
            del self._unfinished[packet.packet_id]
            self.acknowledged += 1


class Subscriber(RoamingClient):
    """Collects the numbers that an application would be given, by QoS."""

    def __init__(self, client_id, node, levels, prefix=""):
        self.numbers = {qos: [] for qos in levels}
        self._unreleased = set()
        with contextlib.closing(node.connect(client_id, **KEPT)) as client:
            client.subscribe(*(f"{prefix}load/{qos}" for qos in levels), qos=max(levels))
        super().__init__(client_id, node)

    def answer(self, packet):
        if isinstance(packet, packets.Pubrel):
            self._unreleased.discard(packet.packet_id)
            yield packets.Pubcomp(packet.packet_id)
        elif packet.qos == 1:
            self.numbers[1].append(int(packet.payload))
            yield packets.Puback(packet.packet_id)
        else:
            if packet.packet_id not in self._unreleased:
                self._unreleased.add(packet.packet_id)
                self.numbers[2].append(int(packet.payload))
            yield packets.Pubrec(packet.packet_id)


class Traffic:
    """A publisher for each of QoS 1 and 2, and two subscribers.

    One subscriber has only QoS 1, because QoS 2 saves a session so often that it would hide bad checkpoints.
    """

    def __init__(self, source, destination):
        self.subscribers = [Subscriber("plain", destination, [1]), Subscriber("mixed", destination, [1, 2])]
        self.publishers = [Publisher(source, qos) for qos in (1, 2)]
        self.clients = self.subscribers + self.publishers
        self.flow()

    def wait(self, condition, what):
        def check():
            for client in self.clients:
                if client.error:
                    raise client.error
            return condition()

        wait_until(check, lambda: f"{what}; {self.describe()}")

    def describe(self):
        counts = {client.name: (client.acknowledged, client.sent) for client in self.publishers}
        for client in self.subscribers:
            counts[client.name] = {qos: len(set(numbers)) for qos, numbers in client.numbers.items()}
        return f"{counts}, connected: {[client.name for client in self.clients if client.connected_port]}"

    def count_backlog(self):
        """Return the number of QoS 1 messages that the slower subscriber has yet to receive."""
        return self.publishers[0].acknowledged - min(
            max(one.numbers[1], default=0) for one in self.subscribers
        )

    def flow(self, seconds=1.3):
        """Wait for that many seconds' worth of QoS 1 acknowledgements, and for progress at QoS 2."""
        first, second = self.publishers
        goals = {
            first: first.acknowledged + seconds * MESSAGES_PER_SECOND[1],
            second: second.acknowledged + 1,
        }
        self.wait(
            lambda: all(one.acknowledged >= min(goal, one.limit) for one, goal in goals.items()),
            "acknowledgements",
        )

    def move(self, clients, node, wait=True):
        """Connect *clients* to *node*, or take them offline if it is None."""
        port = node and node.port()
        for client in clients:
            client.port = port
        if wait:
            self.wait(lambda: all(client.connected_port == port for client in clients), "CONNACK")

    def verify(self):
        """Stop publishing. Check that nothing is lost, first deliveries are in order and QoS 2 came once."""
        self.flow(0.3)
        for publisher in self.publishers:
            publisher.limit = publisher.sent + 3
        self.wait(lambda: all(one.acknowledged >= one.limit for one in self.publishers), "the last messages")
        for subscriber in self.subscribers:
            for qos, numbers in subscriber.numbers.items():
                self._verify(f"{subscriber.name}, QoS {qos}", numbers, self.publishers[qos - 1])

    def _verify(self, name, numbers, publisher):
        self.wait(lambda: publisher.sent - 1 in numbers, f"the last delivery to {name}")
        counts = Counter(numbers)
        lost = [number for number in range(publisher.sent) if number not in counts]
        assert not lost, f"{name}: {len(lost)} of {publisher.sent} lost: {lost[:20]}"
        misplaced = [(index, number) for index, number in enumerate(counts) if index != number]
        assert not misplaced, f"{name}: out of order: {misplaced[:20]}"
        repeated = [number for number, count in counts.items() if count > 1]
        assert publisher.qos == 1 or not repeated, f"{name}: repeated: {repeated[:20]}"

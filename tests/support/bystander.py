"""A light pair of clients that must be served whatever happens to the others."""

import contextlib
import threading

from tests.conformance import wire
from tests.support.line import WAIT, Line

TOPIC = "bystander"
PAUSE_SECONDS = 0.01
ROUNDS_PER_CONNECTION = 5


def exchange(publisher, subscriber, payload, qos):
    """Publish one message, and check that it is acknowledged and delivered. The two may be one client."""
    publisher.send(wire.publish(TOPIC, payload, qos=qos))
    expected = [(subscriber, "PUBLISH"), *([(publisher, "PUBACK")] if qos else [])]
    while expected:
        line = expected[0][0]
        packet = line.packet()
        assert packet is not None, "the broker ended the connection"
        assert (line, packet.name) in expected, f"unexpected {packet}"
        expected.remove((line, packet.name))
        if packet.name == "PUBACK":
            assert not packet.reason_code, f"refused: {packet}"
            continue
        assert packet.payload == payload, f"{packet.payload!r} instead of {payload!r}"
        if qos:
            subscriber.send(wire.puback(packet.packet_id))


class Bystander:
    """Keeps connecting, subscribing, publishing and receiving, in a thread, for the length of a `with` block.

    The block fails if a client was refused, lost a message or had no answer for `WAIT` seconds.
    """

    def __init__(self, port):
        self._port = port
        self._rounds = 0
        self._error = None
        self._progress = threading.Condition()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, kind, error, trace):
        self._stopping.set()
        self._thread.join()
        if error is None:
            self._raise_error()

    def check(self):
        """Wait until new clients have connected and exchanged messages."""
        with self._progress:
            wanted = self._rounds + 2 * ROUNDS_PER_CONNECTION
            is_done = self._progress.wait_for(lambda: self._error or self._rounds >= wanted, 3 * WAIT)
        self._raise_error()
        assert is_done, "the bystander makes no progress"

    def _raise_error(self):
        if self._error is not None:
            raise AssertionError(f"the bystander failed in round {self._rounds}") from self._error

    def _run(self):
        try:
            while not self._stopping.is_set():
                self._use_new_connections()
        except (AssertionError, OSError) as error:
            with self._progress:
                self._error = error
                self._progress.notify_all()

    def _use_new_connections(self):
        with (
            contextlib.closing(Line(self._port)) as publisher,
            contextlib.closing(Line(self._port)) as reader,
        ):
            publisher.connect(f"bystander-{self._rounds}")
            reader.connect(f"bystander-reader-{self._rounds}").subscribe((TOPIC, 1))
            for _ in range(ROUNDS_PER_CONNECTION):
                for qos in (0, 1):
                    exchange(publisher, reader, b"%d" % self._rounds, qos)
                with self._progress:
                    self._rounds += 1
                    self._progress.notify_all()
                self._stopping.wait(PAUSE_SECONDS)

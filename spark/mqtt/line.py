"""The blocking shell of the broker's `ClientProtocol`, for Spark's tasks and the tools."""

from __future__ import annotations

import math
import socket
import time
from collections import deque
from contextlib import suppress
from typing import Any, TypeVar

from broker.errors import PacketTooLarge, ReasonCode
from broker.outgoing.mqtt import InvalidPublish, describe_reason
from broker.outgoing.mqtt.protocol import FIRST_FAILURE_CODE, Answer, ClientProtocol, Event
from broker.packet.enums import Version
from broker.packet.packets import Connack, Connect, Disconnect, Packet, Pingreq, Properties, Puback, Publish
from spark.mqtt.options import Address

CHUNK_BYTES = 1 << 16  # read or written at a time

P = TypeVar("P", bound=Packet)


class Gone(ConnectionError):
    """The connection has failed or ended. The message contains no secret."""


class Refused(Gone):
    """The broker refused something with the Reason Code *code*."""

    def __init__(self, text: str, code: int) -> None:
        super().__init__(text)
        self.code = code


class Line:
    """A connection to a broker, for one thread. As a context manager, it disconnects at the end.

    Every wait ends after `address.timeout` seconds. Methods raise Gone, or another OSError.
    """

    protocol: ClientProtocol  # set by `connect`
    _socket: socket.socket

    def __init__(self, address: Address, version: Version = Version.MQTT_5) -> None:
        self.address = address
        self.version = version
        self.output = bytearray()  # written by `flush`
        self._is_open = False
        self._events: deque[Event] = deque()
        self._sent_at = 0.0
        self._pinged_at = math.inf  # of the oldest PINGREQ after which nothing was received

    def connect(
        self, client_id: str, *, clean_start: bool = True, keep_alive: int = 0, **properties: Any
    ) -> Connack:
        """Open the connection, also after an earlier one. MQTT 3.1.1 has no *properties*."""
        address = self.address
        packet = Connect(
            client_id,
            self.version,
            clean_start=clean_start,
            keep_alive=keep_alive,
            user_name=address.username,
            password=address.secret(),
            properties=properties,
        )
        self.protocol = ClientProtocol(packet, False, self.output.extend)
        try:
            self._socket = socket.create_connection((address.host, address.actual_port), address.timeout)
        except OSError as error:
            raise Gone(f"there is no broker at {address}: {error.strerror or error}") from None
        self._is_open = True
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if (context := address.context()) is not None:
            self._socket = context.wrap_socket(self._socket, server_hostname=address.host)
        self._events.clear()
        self._pinged_at = math.inf
        self.output[:] = self.protocol.connect_packet
        self.flush()
        return self.expect(Connack)

    def send(self, packet: Packet) -> None:
        self.protocol.send(packet)
        self.flush()

    def flush(self) -> None:
        if not self.output:
            return
        data = bytes(self.output)
        self.output.clear()
        self._sent_at = time.monotonic()
        try:
            self._socket.sendall(data)
        except OSError as error:
            self._raise_reason()
            raise Gone(f"the broker at {self.address} closed the connection: {error}") from None

    def recv(self, timeout: float | None = None) -> Event | None:
        """Return the next packet, or None after *timeout* seconds. Raise Refused if a message was refused.

        Silence for `address.timeout` seconds raises Gone if it follows a PINGREQ, or without *timeout*.
        """
        patience = self.address.timeout
        while not self._events:
            self._check_ending()
            if not self._read(patience if timeout is None else timeout):
                if timeout is None or time.monotonic() - self._pinged_at >= patience:
                    raise Gone(f"the broker at {self.address} has not answered for {patience:g} s")
                return None
        event = self._events.popleft()
        if isinstance(event, InvalidPublish):
            raise Gone(f"the broker at {self.address} sent an invalid message: {event.error}")
        if isinstance(event, Answer) and isinstance(event.packet, Puback):
            code = event.packet.reason_code
            if code >= FIRST_FAILURE_CODE:
                reason = describe_reason(code, event.packet.properties)
                raise Refused(f"the broker refused a message to {event.waiter!r}: {reason}", code)
        return event

    def expect(self, kind: type[P]) -> P:
        """Return the next packet, which must be of *kind*."""
        packet = self.recv()
        if not isinstance(packet, kind):
            found = type(packet).__name__
            raise Gone(f"the broker at {self.address} sent {found} in place of {kind.__name__}")
        return packet

    @property
    def waiting(self) -> bool:
        """True if `recv` has a packet without reading."""
        return bool(self._events)

    def keep_alive(self) -> None:
        """Send PINGREQ if it is due. `recv` does so itself."""
        if self._seconds_to_ping() <= 0:
            self.send(Pingreq())

    def close(self) -> None:
        """Send DISCONNECT if that is still possible, and close the socket."""
        if self._is_open:
            self.protocol.send(Disconnect())
            with suppress(OSError):
                self._socket.sendall(self.output)
            self.abort()

    def abort(self) -> None:
        if self._is_open:
            self._is_open = False
            with suppress(OSError):
                self._socket.close()

    def __enter__(self) -> Line:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self.close()
        else:
            self.abort()

    def _seconds_to_ping(self) -> float:
        return self._sent_at + (self.protocol.keep_alive / 2 or math.inf) - time.monotonic()

    def _read(self, timeout: float) -> bool:
        """Read once, sending PINGREQ while waiting. Return False if nothing came in *timeout* seconds."""
        deadline = time.monotonic() + timeout
        while True:
            if self._seconds_to_ping() <= 0:
                self.send(Pingreq())
                self._pinged_at = min(self._pinged_at, self._sent_at)
            self._socket.settimeout(max(min(deadline - time.monotonic(), self._seconds_to_ping()), 1e-6))
            try:
                data = self._socket.recv(CHUNK_BYTES)
            except TimeoutError:
                if time.monotonic() >= deadline:
                    return False
                continue
            except OSError as error:
                raise Gone(f"the connection to {self.address} broke: {error}") from None
            finally:
                self._socket.settimeout(self.address.timeout)
            if not data:
                raise Gone(f"the broker at {self.address} closed the connection")
            self._pinged_at = math.inf
            self._events += self.protocol.receive(data)
            return True

    def _check_ending(self) -> None:
        if (ending := self.protocol.ending) is None:
            return
        text = f"{self.address}: {ending}"
        if ending.reason_code == ReasonCode.UNSUPPORTED_PROTOCOL_VERSION:
            text += f"; it has to speak MQTT {'5.0' if self.version is Version.MQTT_5 else '3.1.1'}"
        raise Gone(text) if ending.reason_code is None else Refused(text, ending.reason_code)

    def _raise_reason(self) -> None:
        """After a failed write, raise the refusal that the broker sent before it closed, if any."""
        with suppress(OSError):
            while self._read(1.0):
                pass
        while self._events:
            self.recv()
        self._check_ending()


class Window:
    """Publishes at QoS 0 and 1, with at most *size* messages unacknowledged. A refusal raises Refused."""

    def __init__(self, line: Line, size: int) -> None:
        self._line = line
        self._size = min(size, line.protocol.limits.receive_maximum)
        self._unacknowledged: deque[int] = deque()  # Packet Identifiers
        self.acknowledged = 0

    def publish(
        self, topic_name: str, payload: bytes, qos: int, retain: bool, properties: Properties
    ) -> None:
        self.send(Publish(topic_name, payload, qos, retain, properties=properties))

    def send(self, packet: Publish) -> None:
        """Wait for room, and queue *packet*. Raise ValueError if it is invalid or too large."""
        try:
            if packet.qos:
                self._wait_for(self._size - 1)
                self._line.protocol.request(packet, packet.topic_name)
                self._unacknowledged.append(packet.packet_id)
            else:
                self._line.protocol.send(packet)
        except (ValueError, PacketTooLarge) as error:
            raise ValueError(f"a message to {packet.topic_name!r:.200} cannot be sent: {error}") from None
        if len(self._line.output) >= CHUNK_BYTES:
            self._line.flush()

    def settle(self) -> None:
        """Send everything, and wait until it is acknowledged."""
        self._line.flush()
        self._wait_for(0)

    def _wait_for(self, most: int) -> None:
        """Wait until at most so many messages are unacknowledged."""
        while len(self._unacknowledged) > most:
            if not self._line.waiting:
                self._line.flush()
            event = self._line.recv()
            packet = event.packet if isinstance(event, Answer) else event
            if isinstance(packet, Puback):
                due = self._unacknowledged.popleft()
                if packet.packet_id != due:
                    raise Gone(f"a PUBACK for {packet.packet_id} where {due} is due")
                self.acknowledged += 1

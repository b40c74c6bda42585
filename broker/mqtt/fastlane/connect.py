"""A shortcut for the simplest CONNECT and DISCONNECT packets, when they arrive alone in a read.

The CONNECT must have Clean Start, an unused ASCII Client Identifier, and no will, credentials or properties.
The shortcut only ever accepts a client. Anything that might be refused goes to the CONNECT handler, as does
every connection if the broker has hooks. tests/mqtt/fastlane/test_connect.py compares the two.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from broker.diagnostics import quote
from broker.errors import ImplementationSpecificError
from broker.mqtt.client import EMPTY_DISCONNECT, Client
from broker.mqtt.client_state import Phase, intern_connect_options
from broker.mqtt.handlers.connect import connack_limit_properties, log_connected
from broker.mqtt.state import MqttState
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import Connack
from broker.packet.raw import MAX_PACKET_ID

log = logging.getLogger("broker.client")

CONNECT: Final = 0x10
MIN_CONNECT_BYTES: Final = 15
MAX_CONNECT_BYTES: Final = 127  # keeps the Remaining Length to one byte, so that the offsets below are fixed
PREFIX_OFFSET: Final = 2
KEEP_ALIVE_OFFSET: Final = 10
KEEP_ALIVE_END: Final = 12
# The Protocol Name, the Protocol Version, and Connect Flags with only Clean Start set.
MQTT_3_1_1_PREFIX: Final = b"\0\4MQTT\4\2"
MQTT_5_PREFIX: Final = b"\0\4MQTT\5\2"


class ConnectPath:
    """Opens and closes simple connections without a packet reader. Shared by all clients."""

    def __init__(self, core: MqttState, on_disconnect: Callable[[Client], None]) -> None:
        config = core.config
        limits = config.limits
        self._core = core
        self._on_disconnect = on_disconnect
        self._versions: dict[bytes, Version] = {}
        if config.protocol.mqtt_3_1_1:
            self._versions[MQTT_3_1_1_PREFIX] = Version.MQTT_3_1_1
        if config.protocol.mqtt_5:
            self._versions[MQTT_5_PREFIX] = Version.MQTT_5
        connack = Connack(False, 0, connack_limit_properties(limits))
        self._connacks = {version: encode(connack, version) for version in self._versions.values()}
        self._max_client_id_bytes = limits.maximum_client_id_bytes
        self._send_window = min(MAX_PACKET_ID, limits.outbound_receive_maximum)
        self.enabled = not (
            core.hooks.has_hooks
            or limits.server_keep_alive
            or config.tls.user_name != "connect"
            or limits.maximum_packet_size < MAX_CONNECT_BYTES
        )

    def consume(self, client: Client, data: bytes) -> bool:
        """Handle *data* if it is exactly one simple CONNECT or DISCONNECT. Return True if it was handled."""
        if client.reader is not None:  # *data* continues an earlier packet
            return False
        try:
            if data == EMPTY_DISCONNECT:
                return self._consume_disconnect(client)
            return client.phase is Phase.NEW and self._consume_connect(client, data)
        except Exception:
            log.exception("client %s from %s: unexpected error", quote(client.client_id), client.peer.address)
            client.ensure_reader().version = client.version  # selects the format of the CONNACK
            client.fail(ImplementationSpecificError("unexpected error in the fast lane"))
        return True

    def _consume_disconnect(self, client: Client) -> bool:
        if client.phase is not Phase.CONNECTED:
            return False
        self._count_packet(client, EMPTY_DISCONNECT)
        self._on_disconnect(client)
        return True

    def _consume_connect(self, client: Client, data: bytes) -> bool:
        size = len(data)
        if not MIN_CONNECT_BYTES <= size <= MAX_CONNECT_BYTES or data[0] != CONNECT or data[1] != size - 2:
            return False
        version = self._versions.get(data[PREFIX_OFFSET:KEEP_ALIVE_OFFSET])
        if version is None:
            return False
        client_id = self._decode_client_id(data, version)
        if not client_id or not self._admit(client, client_id):
            return False
        self._count_packet(client, data)
        keep_alive = data[KEEP_ALIVE_OFFSET] << 8 | data[KEEP_ALIVE_OFFSET + 1]
        client.version = version
        client.client_id = client_id
        client.options = intern_connect_options(keep_alive=keep_alive)
        self._start_session(client, client_id)
        return True

    def _decode_client_id(self, data: bytes, version: Version) -> str:
        """Return the Client Identifier if it is printable ASCII and the only remaining field, else ""."""
        offset = KEEP_ALIVE_END
        if version is Version.MQTT_5:
            if data[offset]:  # the Property Length
                return ""
            offset += 1
        length = data[offset] << 8 | data[offset + 1]
        encoded = data[offset + 2 :]
        if length != len(encoded) or length > self._max_client_id_bytes or not encoded.isascii():
            return ""
        client_id = encoded.decode()
        return client_id if client_id.isprintable() else ""

    def _admit(self, client: Client, client_id: str) -> bool:
        """Return True if *client_id* is unused, there is room for a session, and `Access` agrees."""
        core = self._core
        if client_id in core.clients or core.sessions.get(client_id) is not None:
            return False
        if not core.turns.is_free(client_id):
            return False
        if core.budget.is_critical or len(core.sessions) >= core.config.capacity.maximum_sessions:
            return False
        return core.access.admits_anonymous(client_id, client.peer)  # last: it counts towards the rate limit

    def _start_session(self, client: Client, client_id: str) -> None:
        """Create a session that ends with the connection, and send CONNACK."""
        core = self._core
        session = core.sessions.create(client_id)
        session.reserve_fixed_bytes(core.sessions.empty_session_bytes(client_id, None))
        session.version = client.version
        client.session = session
        session.attach(client, self._send_window)
        core.clients[client_id] = client
        client.phase = Phase.CONNECTED
        client.mark_authenticated()
        core.stats.messages_sent += 1
        client.output.write(self._connacks[client.version])  # there is no other packet to batch it with
        log_connected(client, False)
        client.record_activity()

    def _count_packet(self, client: Client, packet: bytes) -> None:
        client.count_bytes_received(len(packet))
        self._core.stats.messages_received += 1

"""The ways in which a client connection fails."""

from __future__ import annotations

from typing import Final

from broker.errors import ReasonCode
from broker.packet.packets import NO_PROPERTIES, Properties

# With these codes in DISCONNECT, no packet of the client is to blame.
UNRELATED_CODES: Final = frozenset(
    {
        ReasonCode.SERVER_BUSY,
        ReasonCode.SERVER_SHUTTING_DOWN,
        ReasonCode.KEEP_ALIVE_TIMEOUT,
        ReasonCode.SESSION_TAKEN_OVER,
        ReasonCode.USE_ANOTHER_SERVER,
        ReasonCode.SERVER_MOVED,
        ReasonCode.MAXIMUM_CONNECT_TIME,
    }
)


def describe_reason(reason_code: int, properties: Properties = NO_PROPERTIES) -> str:
    """Return a Reason Code in words, followed by the server's Reason String if there is one."""
    try:
        name = ReasonCode(reason_code).name.replace("_", " ").capitalize()
    except ValueError:
        name = "Unknown reason"
    text = f"{name} (0x{reason_code:02X})"
    if "reason_string" in properties:
        text += f": {properties['reason_string']!r:.200}"
    return text


class ConnectionEnded(ConnectionError):
    """The connection has ended.

    Attributes:
        reason_code: The code of the server's DISCONNECT or CONNACK, or None if it sent none.
        properties: The properties of that packet.
        by_server: False if the client ended the connection, for example because the server was silent.
    """

    def __init__(
        self,
        text: str,
        reason_code: int | None = None,
        properties: Properties = NO_PROPERTIES,
        *,
        by_server: bool = True,
    ) -> None:
        super().__init__(text)
        self.reason_code = reason_code
        self.properties = properties
        self.by_server = by_server


class ConnectRefused(ConnectionEnded):
    """The server refused CONNECT. An MQTT 3 Return Code is given as the matching Reason Code."""

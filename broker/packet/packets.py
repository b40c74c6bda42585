"""One dataclass for each packet type.

MQTT 5 fields keep their defaults in MQTT 3. `properties` maps the names in `properties.py` to values, or to
lists for `user_property` and a PUBLISH's `subscription_identifier`. The mappings are shared, so do not modify
them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import astuple, dataclass, field, replace
from typing import Any, Final, NoReturn

from broker.packet.enums import Version

Properties = Mapping[str, Any]


class _NoProperties(dict[str, Any]):
    """The shared, read-only empty mapping. It is hashable so that it can be a dataclass default."""

    __slots__ = ()

    def __hash__(self) -> int:  # type: ignore[override]
        return 0

    def __eq__(self, other: object) -> bool:  # mypyc does not inherit it once __hash__ is defined
        return isinstance(other, dict) and not other

    def __setitem__(self, name: str, value: Any) -> NoReturn:
        raise TypeError("these properties are read-only; use message.with_(properties={...})")

    def update(self, *others: Any, **more: Any) -> NoReturn:
        raise TypeError("these properties are read-only; use message.with_(properties={...})")

    def setdefault(self, name: str, default: Any = None) -> NoReturn:
        raise TypeError("these properties are read-only; use message.with_(properties={...})")

    def __ior__(self, other: Any) -> NoReturn:  # type: ignore[misc]
        raise TypeError("these properties are read-only; use message.with_(properties={...})")


NO_PROPERTIES: Final[Properties] = _NoProperties()


@dataclass(slots=True, eq=False)
class PropertyBlock:
    """The decoded properties of a PUBLISH. Packets with the same bytes share one, so do not modify it."""

    properties: Properties  # as received
    travels: Properties  # those that are forwarded to subscribers
    wire: bytes  # `travels` encoded, without Property Length and Message Expiry Interval
    head: bytes  # the block to send, except for the final four bytes of any Message Expiry Interval
    expiry: int | None  # Message Expiry Interval, in seconds
    topic_alias: int  # 0 if absent
    user_properties: int  # their number
    is_plain: bool  # has no Topic Alias, Subscription Identifier, User Property or UTF-8 payload to check
    size: int = -1  # approximate bytes of memory, or -1 until computed


@dataclass(slots=True)
class Will:
    """The Will Message as CONNECT carries it [MQTT5 3.1.2.5]."""

    topic_name: str
    payload: bytes
    qos: int = 0
    retain: bool = False
    properties: Properties = NO_PROPERTIES


@dataclass(slots=True)
class Connect:
    """A client's CONNECT packet [MQTT5 3.1].

    *keep_alive* is in seconds. *bridge* is true if an MQTT 3 client identifies itself as a bridge, by bit
    0x80 of the Protocol Level.
    """

    client_id: str = ""
    version: Version = Version.MQTT_5
    clean_start: bool = True
    keep_alive: int = 0
    user_name: str | None = None
    password: bytes | None = None
    will: Will | None = None
    properties: Properties = NO_PROPERTIES
    bridge: bool = False


@dataclass(slots=True)
class Connack:
    """CONNACK [MQTT5 3.2]. *reason_code* is the Return Code 0..5 in 3.x, a Reason Code in 5.0."""

    session_present: bool = False
    reason_code: int = 0
    properties: Properties = NO_PROPERTIES


@dataclass(slots=True, init=False)
class Publish:
    """PUBLISH [MQTT5 3.3]. An empty *topic_name* stands for a Topic Alias. *packet_id* is 0 at QoS 0.

    The decoder sets *block* if the packet has properties.
    """

    topic_name: str
    payload: bytes
    qos: int
    retain: bool
    dup: bool
    packet_id: int
    properties: Properties
    block: PropertyBlock | None = field(repr=False, compare=False)

    # Written out, because mypyc does not compile the __init__ that a dataclass generates.
    def __init__(
        self,
        topic_name: str,
        payload: bytes = b"",
        qos: int = 0,
        retain: bool = False,
        dup: bool = False,
        packet_id: int = 0,
        properties: Properties = NO_PROPERTIES,
        block: PropertyBlock | None = None,
    ) -> None:
        self.topic_name = topic_name
        self.payload = payload
        self.qos = qos
        self.retain = retain
        self.dup = dup
        self.packet_id = packet_id
        self.properties = properties
        self.block = block


@dataclass(slots=True)
class Puback:
    """PUBACK [MQTT5 3.4]."""

    packet_id: int
    reason_code: int = 0
    properties: Properties = NO_PROPERTIES


@dataclass(slots=True)
class Pubrec:
    """PUBREC [MQTT5 3.5]."""

    packet_id: int
    reason_code: int = 0
    properties: Properties = NO_PROPERTIES


@dataclass(slots=True)
class Pubrel:
    """PUBREL [MQTT5 3.6]."""

    packet_id: int
    reason_code: int = 0
    properties: Properties = NO_PROPERTIES


@dataclass(slots=True)
class Pubcomp:
    """PUBCOMP [MQTT5 3.7]."""

    packet_id: int
    reason_code: int = 0
    properties: Properties = NO_PROPERTIES


@dataclass(slots=True)
class SubscribeRequest:
    """One Topic Filter with its Subscription Options [MQTT5 3.8.3.1]."""

    topic_filter: str
    qos: int = 0
    no_local: bool = False
    retain_as_published: bool = False
    retain_handling: int = 0

    def __eq__(self, other: object) -> bool:
        """Also equal `plain_filter`, or a hook's `request != "secret/#"` would grant everything."""
        if isinstance(other, str):
            return other == self.plain_filter
        return isinstance(other, SubscribeRequest) and astuple(self) == astuple(other)

    @property
    def share_name(self) -> str:
        """The NAME of a `$share/NAME/FILTER` subscription, or "" if it is not shared."""
        return self.topic_filter.split("/", 2)[1] if self.topic_filter.startswith("$share/") else ""

    @property
    def plain_filter(self) -> str:
        """The filter without any `$share/NAME/`. Access rules should check this one."""
        return self.topic_filter.removeprefix(f"$share/{self.share_name}/")

    def with_plain_filter(self, plain_filter: str) -> SubscribeRequest:
        """Return a copy with another filter, and with the same options and any `$share/NAME/`."""
        return replace(self, topic_filter=self.topic_filter.removesuffix(self.plain_filter) + plain_filter)


@dataclass(slots=True)
class Subscribe:
    """SUBSCRIBE [MQTT5 3.8]."""

    packet_id: int
    requests: list[SubscribeRequest]
    properties: Properties = NO_PROPERTIES


@dataclass(slots=True)
class Suback:
    """SUBACK [MQTT5 3.9], one Reason Code per filter, in order."""

    packet_id: int
    reason_codes: list[int]
    properties: Properties = NO_PROPERTIES


@dataclass(slots=True)
class Unsubscribe:
    """UNSUBSCRIBE [MQTT5 3.10]."""

    packet_id: int
    topic_filters: list[str]
    properties: Properties = NO_PROPERTIES


@dataclass(slots=True)
class Unsuback:
    """UNSUBACK [MQTT5 3.11]; 3.x has no *reason_codes* on the wire."""

    packet_id: int
    reason_codes: list[int]
    properties: Properties = NO_PROPERTIES


@dataclass(slots=True)
class Pingreq:
    """PINGREQ [MQTT5 3.12]."""


@dataclass(slots=True)
class Pingresp:
    """PINGRESP [MQTT5 3.13]."""


@dataclass(slots=True)
class Disconnect:
    """DISCONNECT [MQTT5 3.14]."""

    reason_code: int = 0
    properties: Properties = NO_PROPERTIES


@dataclass(slots=True)
class Auth:
    """AUTH [MQTT5 3.15]."""

    reason_code: int = 0
    properties: Properties = NO_PROPERTIES


Packet = (
    Connect
    | Connack
    | Publish
    | Puback
    | Pubrec
    | Pubrel
    | Pubcomp
    | Subscribe
    | Suback
    | Unsubscribe
    | Unsuback
    | Pingreq
    | Pingresp
    | Disconnect
    | Auth
)

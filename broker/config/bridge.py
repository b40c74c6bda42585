"""The [[bridges]] tables."""

import re
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Literal, NamedTuple
from urllib.parse import urlsplit

from broker.config.queues import Age
from broker.config.schema import (
    HIDDEN,
    MIB,
    SECONDS,
    BadSetting,
    Between,
    Count,
    FilePath,
    Like,
    Section,
    Size,
    Timeout,
)
from broker.errors import TopicFilterInvalid
from broker.packet.reader import MAXIMUM_PACKET_SIZE
from broker.runtime.placeholders import warn_of_placeholder
from broker.topic.name import check_topic_filter

LOOP_PROPERTY = "pybroker-via"  # the User Property of `loop_detection`
DEFAULT_PORTS = {"tcp": 1883, "mqtt": 1883, "tls": 8883, "mqtts": 8883, "ws": 80, "wss": 443}
ADDRESS_FORMS = 'like "tcp://host:1883", "tls://host:8883" or "wss://host/mqtt", without credentials'

Prefix = Annotated[str, Like("[^+#]*", "a string without wildcards")]


class RemoteAddress(NamedTuple):
    host: str
    port: int
    uses_tls: bool
    websocket_path: str  # empty without WebSocket

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_remote_address(text: str) -> RemoteAddress:
    """Parse a URL, `host:port` or a host. Raise ValueError."""
    url = urlsplit(text if "://" in text else f"tcp://{text}")
    is_websocket = url.scheme in ("ws", "wss")
    if url.scheme not in DEFAULT_PORTS or not url.hostname or url.hostname.isdigit() or url.port == 0:
        raise ValueError(text)
    if re.search(r"[@\s]", url.netloc) or (not is_websocket and url.path.strip("/")):
        raise ValueError(text)
    path = (url.path or "/mqtt") + (url.query and f"?{url.query}") if is_websocket else ""
    port = url.port or DEFAULT_PORTS[url.scheme]
    return RemoteAddress(url.hostname, port, url.scheme in ("tls", "mqtts", "wss"), path)


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class BridgeTopic(Section):
    """Topics that the bridge above forwards. In each direction, the first matching entry names the topic."""

    NAME: ClassVar[str] = "bridges.topics"

    filter: str
    """Topic Filter, without the prefixes. If empty, the two prefixes name one topic. With `in`, it may begin
    with `$share/NAME/`."""
    direction: Literal["out", "in", "both"] = "out"
    """`out` sends local messages to the remote broker, and `in` receives from it."""
    qos: Annotated[int, Between(0, 2)] = 1
    """Highest QoS on the link."""
    local_prefix: Prefix = ""
    """Start of the topics on this broker."""
    remote_prefix: Prefix = ""
    """Start of the topics on the remote broker."""

    def split_share(self) -> tuple[str, str]:
        """Return the `$share/NAME/` of the filter, which may be empty, and the rest."""
        found = re.match(r"\$share/[^/+#]+/", self.filter)
        share = found[0] if found else ""
        return share, self.filter.removeprefix(share)

    def validate(self) -> None:
        warn_of_placeholder(self.filter)
        share, topic_filter = self.split_share()
        for prefix in (self.local_prefix, self.remote_prefix):
            try:
                check_topic_filter(prefix + topic_filter)
            except TopicFilterInvalid as error:
                allowed = f"a Topic Filter after each prefix, but {prefix + topic_filter!r:.100} has {error}"
                raise BadSetting("bridges.topics.filter", self.filter, allowed) from None
            if (prefix + topic_filter).startswith("$share/") or (share and self.direction != "in"):
                allowed = 'a Topic Filter that begins with $share/NAME/ only if direction is "in"'
                raise BadSetting("bridges.topics.filter", self.filter, allowed)


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Bridge(Section):
    """A connection to another broker. See [bridge.md](../operations/bridge.md)."""

    NAME: ClassVar[str] = "bridges"

    name: Annotated[
        str, Like("[A-Za-z0-9_.-]{1,64}", "1 to 64 letters, digits, dots, underscores or hyphens")
    ]
    """Identifies the bridge and its stored backlog."""
    address: str
    """The remote broker, as a `tcp://`, `tls://`, `ws://` or `wss://` URL."""
    fallback_addresses: tuple[str, ...] = ()
    """Addresses to try in order when `address` cannot be reached."""
    version: Literal["5", "5.0", "3.1.1"] = "5"
    """MQTT version of the link."""
    client_id: str = ""
    """ClientID at the remote broker. `{host}` stands for the host name. If empty, it is `{host}.<name>` at
    the first start, and is then kept in the store."""
    user_name: str = ""
    """User Name at the remote broker."""
    password: str = field(default="", repr=False)
    """Password at the remote broker."""
    ca: FilePath = ""
    """PEM file or folder with the authorities to trust. Empty uses those of the system."""
    certificate: FilePath = ""
    """PEM file with a client certificate."""
    key: FilePath = ""
    """PEM file with its unencrypted private key. If empty, the key is read from the certificate file."""
    check_hostname: bool = True
    """Require the remote certificate to name the host. Its signature is always verified."""
    ciphers: str = ""
    """OpenSSL cipher list for TLS 1.2. Empty uses Python's, and `DEFAULT` adds older suites."""
    alpn: Annotated[str, Like("[!-~]{0,255}", "a protocol name")] = ""
    """Protocol to offer in the TLS handshake, which some services need on port 443."""
    clean_start: bool = False
    """Keep no session at the remote broker, so that its messages are missed while the link is down."""
    keep_alive: Annotated[int, Between(1, 65535), SECONDS] = 30
    """Keep Alive of the link. A silent link is noticed after twice this time."""
    retry_delay: Timeout = 1
    """Delay before the first attempt to reconnect. It doubles with each failure."""
    maximum_retry_delay: Timeout = 30
    """Longest delay between two attempts."""
    in_flight: Annotated[int, Between(1, 1000)] = 100
    """Messages to send before waiting for their acknowledgements, unless the remote broker allows fewer."""
    maximum_rate: Count = 0
    """Messages to send in a second. 0 means as many as the remote broker accepts."""
    maximum_packet_size: Size = MAXIMUM_PACKET_SIZE
    """Set larger outgoing messages aside. An MQTT 5 broker can announce a lower limit."""
    maximum_bytes: Size = 1024 * MIB
    """Stored size of the backlog."""
    maximum_messages: Count = 0
    """Messages in the backlog, besides those in flight. 0 means no limit."""
    maximum_age: Age = 0
    """Drop a message instead of sending it if it has waited longer. 0 means no limit."""
    queue_full: Literal["refuse", "drop_newest"] = "refuse"
    """Whether a QoS 1 message that does not fit into the backlog is refused, or only delivered locally."""
    queue_offline: bool = True
    """Queue outgoing messages while the link is down. If false, an outage also discards the backlog."""
    retain: bool = True
    """Keep the RETAIN flag of outgoing messages."""
    bridge_bit: bool = True
    """With MQTT 3.1.1, identify as a bridge so that the remote broker does not echo messages."""
    loop_detection: bool = True
    """With MQTT 5, add a User Property by which the bridge recognizes a message that returns."""
    state_topic: Prefix = ""
    """Remote topic that retains `1` while the link is up and `0` otherwise. It may contain `{client_id}`."""
    local_state_topic: Prefix = ""
    """The same on this broker."""
    topics: tuple[BridgeTopic, ...]

    def validate(self) -> None:
        if not self.topics:
            raise BadSetting("bridges.topics", (), "at least one [[bridges.topics]] table")
        if self.password and not self.user_name:
            raise BadSetting("bridges.user_name", "", "set when there is a password")
        if self.key and not self.certificate:
            raise BadSetting("bridges.certificate", "", "set when there is a key")
        for key in ("state_topic", "local_state_topic"):
            if "{client_id}" in getattr(self, key) and re.search("[+#]", self.client_id):
                allowed = "without {client_id} while the client_id contains + or #"
                raise BadSetting(f"bridges.{key}", getattr(self, key), allowed)
        self._validate_address("bridges.address", self.address)
        for text in self.fallback_addresses:
            self._validate_address("bridges.fallback_addresses", text)

    def _validate_address(self, key: str, text: str) -> None:
        try:
            address = parse_remote_address(text)
        except ValueError:
            raise BadSetting(key, HIDDEN if "@" in text else text, ADDRESS_FORMS) from None
        if (self.ca or self.certificate) and not address.uses_tls:
            raise BadSetting(key, text, "a tls:// or wss:// URL when ca or certificate is set")

"""The [protocol] section."""

from dataclasses import dataclass
from typing import Annotated, Literal

from broker.config.schema import Like, Section

Prefixes = Annotated[
    tuple[str, ...],
    Like(r"\$(?!SYS/|share/)[^+#\0]+/", 'prefixes like "$app/", but not "$SYS/" or "$share/"'),
]
Template = Annotated[str, Like(r"([^{}\0]|\{client_id\})*", "a string whose only placeholder is {client_id}")]


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Protocol(Section):
    """MQTT versions, and behavior that the standards leave open. See [choices.md](choices.md)."""

    mqtt_3_1: bool = True
    """Accept MQTT 3.1 clients."""
    mqtt_3_1_1: bool = True
    """Accept MQTT 3.1.1 clients."""
    mqtt_5: bool = True
    """Accept MQTT 5.0 clients."""
    bridge_bit: bool = True
    """Accept bit 0x80 in a 3.x Protocol Level, which bridges set to identify themselves."""
    anonymous: Literal["loopback", "everywhere", "never"] = "loopback"
    """Where clients may connect from without a login, if `[auth]` sets none. `never` also refuses clients
    without credentials when there is a login function or a `LoginHook`."""
    strict_acl: bool = True
    """Refuse to start with an ACL file that names users whom nothing verifies, or that has a `pattern` for
    everybody directly below a `user` line. Refuse a client whose grants reach a denial that denies nothing,
    or that the file leaves no topic. A `mosquitto.conf` turns this off, and gets warnings."""
    takeover: Literal["same_user", "any"] = "same_user"
    """Which clients may take over a client ID or its session. `same_user` applies only when `[auth]`, a hook
    or a client certificate verifies user names."""
    re_authentication: Literal["same_user", "any"] = "same_user"
    """Whether re-authentication may change the user name."""
    re_check_subscriptions: bool = False
    """Call `on_subscribe` again for each subscription after re-authentication."""
    silent_refusal: bool = False
    """Close the connection without a CONNACK when credentials are wrong."""
    disallowed_code_points: Literal["reject", "accept"] = "reject"
    """How to treat control characters and Unicode noncharacters in strings."""
    dollar_topics: Prefixes = ()
    """Prefixes of the `$` topics that clients may publish to. Bridges may always publish to
    `$SYS/broker/connection/+/state`."""
    sys_topics: bool = True
    """Publish the broker's statistics below `$SYS/broker/`."""
    sys_format: Literal["plain", "mosquitto"] = "plain"
    """With `mosquitto`, `$SYS/broker/uptime` reads `5 seconds` instead of `5`, the version has the word
    `version` in it, and `publish/bytes/received` and `sent` are counted, at some cost in speed."""
    authorize_will: Literal["publish", "connect"] = "publish"
    """When `may_publish` and `on_publish` check a will: only when it is published, or also at CONNECT."""
    refused_filter_3_1: Literal["grant", "close"] = "grant"
    """How to refuse an MQTT 3.1 subscription, since its SUBACK has no failure code: report success and
    deliver nothing, or close the connection."""
    shared_subscriptions_3x: bool = True
    """Let 3.x clients use `$share/` subscriptions."""
    overlap: Literal["merge", "per_subscription", "per_identifier"] = "per_identifier"
    """Whether a client with overlapping subscriptions gets one copy of a message, one per subscription, or
    one per Subscription Identifier. Node-RED ignores a copy with several identifiers."""
    validate_payload_format: bool = False
    """Check that payloads marked as UTF-8 are valid UTF-8."""
    refused_publish_3x: Literal["acknowledge", "close"] = "acknowledge"
    """How to answer an unauthorized PUBLISH from a 3.x client. The message is discarded either way."""
    refused_publish_qos_0: Literal["drop", "disconnect"] = "drop"
    """How to answer a refused QoS 0 PUBLISH from a 5.0 client."""
    shared_choice: Literal["round_robin", "sticky", "hash"] = "round_robin"
    """How a shared subscription picks the member that gets a message. `hash` picks by publisher."""
    shared_unacknowledged: Literal["wait", "move"] = "wait"
    """Whether unacknowledged QoS 1 messages wait for a disconnected member of a shared subscription or move
    to another member."""
    reason_strings: bool = True
    """Send a Reason String with failure codes."""
    response_information: Template = ""
    """Response Information for clients that request it. Empty sends none."""

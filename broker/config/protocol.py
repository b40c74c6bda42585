"""The [protocol] section."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from broker.config.schema import (
    Like,
    Section,
)

Prefixes = Annotated[
    tuple[str, ...],
    Like(r"\$(?!SYS/|share/)[^+#\0]+/", 'prefixes like "$app/", and not "$SYS/" or "$share/"'),
]
Template = Annotated[str, Like(r"([^{}\0]|\{client_id\})*", "a text with no placeholder but {client_id}")]


@dataclass(frozen=True, slots=True, kw_only=True)
class Protocol(Section):
    """Choices that the standards leave open, and versions served."""

    mqtt_3_1: bool = True
    mqtt_3_1_1: bool = True
    mqtt_5: bool = True
    bridge_bit: bool = True  # accept bit 0x80 of a 3.x Protocol Level
    anonymous: Literal["loopback", "everywhere", "never"] = "loopback"  # where no hook authenticates
    takeover: Literal["same_user", "any"] = "same_user"  # who may take a ClientID that is connected
    re_authentication: Literal["same_user", "any"] = "same_user"  # whose name it may end with
    re_check_subscriptions: bool = False  # ask on_subscribe again for each after re-authentication
    silent_refusal: bool = False  # close without CONNACK on bad credentials
    disallowed_code_points: Literal["reject", "accept"] = "reject"  # control characters and non-characters
    dollar_topics: Prefixes = ()  # prefixes like "$app/" that clients may publish to
    authorize_will: Literal["publish", "connect"] = "publish"  # connect: ask on_publish at CONNECT as well
    refused_filter_3_1: Literal["grant", "close"] = "grant"  # MQTT 3.1 has no refusal in SUBACK
    shared_subscriptions_3x: bool = True  # `$share/` for 3.x clients
    overlap: Literal["merge", "per_subscription"] = "merge"  # or one copy for each subscription
    validate_payload_format: bool = False  # check that UTF-8 payloads are
    refused_publish_3x: Literal["acknowledge", "close"] = "acknowledge"
    refused_publish_qos_0: Literal["drop", "disconnect"] = "drop"
    shared_choice: Literal["round_robin", "sticky", "hash"] = "round_robin"  # hash: by the publisher
    shared_unacknowledged: Literal["wait", "move"] = "wait"  # sent QoS 1 of a shared member that went away
    reason_strings: bool = True
    response_information: Template = ""  # a template with {client_id}; empty: none

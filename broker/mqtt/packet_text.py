"""Describe packets for people, without the credentials in them."""

from __future__ import annotations

from broker.core.admission import CONTROL_PREFIX
from broker.errors import ReasonCode
from broker.packet.enums import Version
from broker.packet.packets import (
    Auth,
    Connack,
    Connect,
    Disconnect,
    Packet,
    Pingreq,
    Pingresp,
    Properties,
    Publish,
    Suback,
    Subscribe,
    SubscribeRequest,
    Unsuback,
    Unsubscribe,
)
from broker.runtime.diagnostics import quote

MAX_ITEMS = 20  # filters or Reason Codes
MAX_PROPERTY_CHARACTERS = 200
# A client can put credentials into these properties of CONNECT and AUTH, and a hook into those of CONNACK.
SECRET_PROPERTIES = ("authentication_data", "user_property")
RETURN_CODES = (
    "accepted",
    "unacceptable protocol version",
    "identifier rejected",
    "server unavailable",
    "bad user name or password",
    "not authorized",
)


def describe_packet(packet: Packet, payload_bytes: int = 0) -> str:
    """Return one line with the packet's type and fields, and up to *payload_bytes* of a PUBLISH's payload."""
    words = [type(packet).__name__.upper()]
    if isinstance(packet, Pingreq | Pingresp):
        return words[0]
    if isinstance(packet, Connect):
        words += _connect_fields(packet)
    elif isinstance(packet, Connack):
        code = packet.reason_code
        words.append(RETURN_CODES[code] if code < len(RETURN_CODES) else _reason(code))
        words += _flags(session_present=packet.session_present)
    elif isinstance(packet, Publish):
        words += [
            quote(packet.topic_name),
            f"qos={packet.qos}",
            *_flags(retain=packet.retain, dup=packet.dup),
        ]
        if packet.qos:
            words.append(f"id={packet.packet_id}")
        is_command = packet.topic_name.startswith(CONTROL_PREFIX)
        words.append(describe_payload(packet.payload, 0 if is_command else payload_bytes))
    elif isinstance(packet, Subscribe):
        words += [f"id={packet.packet_id}", _list([_request(each) for each in packet.requests])]
    elif isinstance(packet, Unsubscribe):
        words += [f"id={packet.packet_id}", _list([quote(each) for each in packet.topic_filters])]
    elif isinstance(packet, Suback):
        results = [f"granted qos={code}" if code <= 2 else _reason(code) for code in packet.reason_codes]
        words += [f"id={packet.packet_id}", _list(results)]
    elif isinstance(packet, Unsuback):
        words += [f"id={packet.packet_id}", _list([_reason(code) for code in packet.reason_codes])]
    else:
        if not isinstance(packet, Disconnect | Auth):
            words.append(f"id={packet.packet_id}")
        if packet.reason_code:
            words.append(_reason(packet.reason_code))
    words += _properties(packet.properties, isinstance(packet, Connect | Connack | Auth))
    return " ".join(word for word in words if word)


def describe_payload(payload: bytes, maximum_bytes: int) -> str:
    text = f"bytes={len(payload)}"
    if payload and maximum_bytes:
        start = payload[:maximum_bytes]
        decoded = start.decode(errors="replace")
        is_text = "\ufffd" not in decoded[:-1] and decoded != "\ufffd"  # the cut may split a character
        text += f" payload={decoded!r}" if is_text else f" payload=0x{start.hex()}"
        if len(start) < len(payload):
            text += "..."
    return text


def _connect_fields(packet: Connect) -> list[str]:
    version = {Version.MQTT_3_1: "3.1", Version.MQTT_3_1_1: "3.1.1"}.get(packet.version, "5")
    words = [f"version={version}", f"keep_alive={packet.keep_alive}"]
    words += _flags(clean_start=packet.clean_start, bridge=packet.bridge)
    if packet.user_name is not None:
        words.append("user=(hidden)")  # until the login is checked, it may be a misplaced password
    if packet.password is not None:
        words.append("password=(hidden)")
    if packet.will is not None:
        words.append(f"will={quote(packet.will.topic_name)}")
    return words


def _request(request: SubscribeRequest) -> str:
    words = [quote(request.topic_filter), f"qos={request.qos}"]
    words += _flags(no_local=request.no_local, retain_as_published=request.retain_as_published)
    if request.retain_handling:
        words.append(f"retain_handling={request.retain_handling}")
    return " ".join(words)


def _flags(**flags: bool) -> list[str]:
    return [name for name, is_set in flags.items() if is_set]


def _list(items: list[str]) -> str:
    more = f" and {len(items) - MAX_ITEMS} more" if len(items) > MAX_ITEMS else ""
    return ", ".join(items[:MAX_ITEMS]) + more


def _reason(code: int) -> str:
    try:
        return f"{ReasonCode(code).name.lower().replace('_', ' ')} (0x{code:02X})"
    except ValueError:
        return f"0x{code:02X}"


def _properties(properties: Properties, has_secrets: bool) -> list[str]:
    words = []
    for name, value in properties.items():
        text = "(hidden)" if has_secrets and name in SECRET_PROPERTIES else repr(value)
        if len(text) > MAX_PROPERTY_CHARACTERS:
            text = f"{text[:MAX_PROPERTY_CHARACTERS]}..."
        words.append(f"{name}={text}")
    return words

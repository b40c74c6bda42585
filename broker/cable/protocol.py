"""The messages of the Action Cable protocol, and the mapping of streams to topics. No I/O."""

from __future__ import annotations

import base64
import re
from typing import Any, NamedTuple

from broker.errors import TopicNameInvalid
from broker.packet.message import Message
from broker.topic.name import check_topic_name
from broker.transport.frames import text_frame
from broker.web.json_text import JsonError, dump, is_json, parse, split_object, string_value

EXTENDED = "actioncable-v1-ext-json"
SUBPROTOCOLS = (EXTENDED, "actioncable-v1-json", "actioncable-unsupported")

BROADCASTER = "$broadcast"  # the ClientID of broadcasts
# A broadcast's `meta` is stored with it as these User Properties.
TYPE_PROPERTY = "cable-type"
EXCLUDE_PROPERTY = "cable-exclude"
# A publisher must not be able to imitate the server with `broadcast_type`.
CONTROL_TYPES = frozenset(
    (
        "welcome",
        "disconnect",
        "ping",
        "pong",
        "confirm_subscription",
        "reject_subscription",
        "confirm_history",
        "reject_history",
    )
)
MAX_UNIX_SECONDS = 10**11  # a larger `since` is in milliseconds

_NEEDS_ESCAPE = re.compile(r"[+#\x00]|^\$|%(?=2B|23|00|24|25)")


class CommandError(Exception):
    """A client's command is invalid. It is logged and ignored."""


class HistoryRequest(NamedTuple):
    since: float
    positions: dict[str, Any]  # by stream name, as the client sent them


def topic_for(stream: str, prefix: str) -> str:
    """Return the Topic Name of *stream*. Raise TopicNameInvalid."""
    if not stream:
        raise TopicNameInvalid("the stream name is empty")
    topic_name = _NEEDS_ESCAPE.sub(lambda match: f"%{ord(match[0]):02X}", stream)
    if prefix:
        topic_name = f"{prefix.removesuffix('/')}/{topic_name}"
    check_topic_name(topic_name)
    return topic_name


def frame(**members: Any) -> bytes:
    return text_frame(dump(members).encode())


def message_head(identifier: str) -> bytes:
    """Return the start of a message for *identifier*, up to its second member."""
    return b'{"identifier":%b,' % dump(identifier).encode()


def presence_body(event: str) -> bytes:
    return b'"type":"presence","message":' + event.encode()


def message_body(message: Message) -> bytes:
    """Return the members that are the same for every recipient."""
    body = b'"message":' + _embed(message.payload)
    kind = broadcast_option(message, TYPE_PROPERTY)
    if kind and kind not in CONTROL_TYPES:
        return b'"type":%b,%b' % (dump(kind).encode(), body)
    return body


def broadcast_option(message: Message, name: str) -> str:
    if not message.properties or message.client_id != BROADCASTER:
        return ""
    return next((value for key, value in message.properties.get("user_property", ()) if key == name), "")


def _embed(payload: bytes) -> bytes:
    try:
        text = payload.decode()
    except UnicodeDecodeError:
        return b'{"$base64":"%b"}' % base64.b64encode(payload)
    return payload if is_json(text) and text.strip() != "null" else dump(text).encode()


def parse_object(raw: str | None) -> dict[str, Any]:
    """Return the JSON object in *raw*, or an empty one if it holds anything else."""
    try:
        value = parse(raw) if raw else None
    except JsonError:
        return {}
    return value if isinstance(value, dict) else {}


def parse_history(raw: str | None) -> HistoryRequest | None:
    """Return the `history` member of a command, or None if it asks for nothing."""
    members = parse_object(raw)
    since = members.get("since", 0)
    if type(since) not in (int, float) or since < 0:
        since = 0
    elif since > MAX_UNIX_SECONDS:
        since /= 1000
    positions = members.get("streams")
    if isinstance(positions, dict):
        return HistoryRequest(since, positions)
    return HistoryRequest(since, {}) if since else None


def parse_presence(raw: str | None) -> tuple[str, str]:
    """Return the id, and the info as JSON text, from the `presence` member. Raise CommandError."""
    try:
        members = split_object(raw or "")
    except JsonError:
        raise CommandError('"presence" must be an object') from None
    raw_id = members.get("id")
    presence_id = raw_id if raw_id and raw_id.isdigit() else string_value(raw_id)
    if not presence_id:
        raise CommandError('"presence" needs an "id"')
    return presence_id, members.get("info", "null")

"""The bodies that publishers send by HTTP or Redis."""

from __future__ import annotations

import json
from typing import Any, NamedTuple, TypeVar

from broker.cable.protocol import BROADCASTER, CONTROL_TYPES, EXCLUDE_PROPERTY, TYPE_PROPERTY, topic_for
from broker.cable.signing import sid_digest
from broker.errors import TopicNameInvalid
from broker.packet.message import Message
from broker.packet.packets import NO_PROPERTIES
from broker.web.json_text import parse

T = TypeVar("T")

MAX_TYPE_LENGTH = 255
JSON_TYPES = {str: "a string", bool: "true or false", dict: "an object", list: "an array", int: "an integer"}


class Publication(NamedTuple):
    message: Message
    transient: bool = False
    excluded: str = ""  # the digest of a sid


class RemoteDisconnect(NamedTuple):
    identity: str
    reconnect: bool


def optional(members: dict[str, Any], key: str, kind: type[T]) -> T:
    """Return a member of a JSON object, or the empty value if it is absent or null. Raise ValueError."""
    value = members.get(key)
    if value is None:
        return kind()
    if not isinstance(value, kind):
        raise ValueError(f'"{key}" must be {JSON_TYPES[kind]}')
    return value


def parse_body(body: bytes, prefix: str) -> list[Publication] | RemoteDisconnect:
    """Parse one publication, an array of them or a remote command. Raise ValueError."""
    value = parse(body)
    if isinstance(value, dict) and "command" in value and "stream" not in value:
        return _parse_command(value)
    return [parse_publication(each, prefix) for each in (value if isinstance(value, list) else [value])]


def _parse_command(members: dict[str, Any]) -> RemoteDisconnect:
    if members["command"] != "disconnect":
        raise ValueError('the only remote command is "disconnect"')
    payload = optional(members, "payload", dict)
    identity = optional(payload, "identifier", str)
    if not identity:
        raise ValueError('"payload" needs an "identifier"')
    return RemoteDisconnect(identity, optional(payload, "reconnect", bool))


def parse_publication(members: Any, prefix: str) -> Publication:
    """Validate a publication and build its message. Raise ValueError."""
    if not isinstance(members, dict):
        raise ValueError('a publication must be an object with "stream" and "data"')
    try:
        topic_name = topic_for(optional(members, "stream", str), prefix)
    except TopicNameInvalid as error:
        raise ValueError(str(error)) from None
    data = members.get("data")
    if data is None:
        raise ValueError('a publication needs "data"')
    if not isinstance(data, str | bytes):
        data = json.dumps(data, ensure_ascii=False, separators=(",", ":"))
    meta = optional(members, "meta", dict)
    transient = optional(meta, "transient", bool)
    sid = optional(meta, "exclude_socket", str)
    excluded = sid and sid_digest(sid)
    kind = optional(meta, "broadcast_type", str)
    if kind in CONTROL_TYPES:
        raise ValueError(f'the broadcast_type "{kind}" is reserved for the protocol')
    if len(kind) > MAX_TYPE_LENGTH or not kind.isprintable():
        raise ValueError(f'"broadcast_type" must have at most {MAX_TYPE_LENGTH} printable characters')
    pairs = [(key, value) for key, value in ((TYPE_PROPERTY, kind), (EXCLUDE_PROPERTY, excluded)) if value]
    properties = {"user_property": pairs} if pairs else NO_PROPERTIES
    payload = data.encode() if isinstance(data, str) else data
    message = Message(topic_name, payload, 0 if transient else 1, False, properties, BROADCASTER)
    return Publication(message, transient, excluded)

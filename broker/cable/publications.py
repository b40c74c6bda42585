"""The bodies that publishers send by HTTP or Redis."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

from broker.cable.protocol import BROADCASTER, CONTROL_TYPES, EXCLUDE_PROPERTY, TYPE_PROPERTY, topic_for
from broker.cable.signing import sid_digest
from broker.errors import TopicNameInvalid
from broker.packet.message import Message
from broker.packet.packets import NO_PROPERTIES
from broker.web.json_text import PIECE_CHARACTERS, JsonReader, LongValue

T = TypeVar("T")

MAX_TYPE_LENGTH = 255
MEMBER_NAMES = ("stream", "data", "meta", "command", "payload")
JSON_TYPES = {str: "a string", bool: "true or false", dict: "an object", list: "an array", int: "an integer"}


class Publication(NamedTuple):
    message: Message
    transient: bool = False
    excluded: str = ""  # the digest of a sid
    is_duplicate: bool = False  # a hook has asked to acknowledge it without taking it


class RemoteDisconnect(NamedTuple):
    identity: str
    reconnect: bool


def optional(members: dict[str, Any], key: str, kind: type[T]) -> T:
    """Return a member of a JSON object, or the empty value if it is absent or null. Raise ValueError."""
    value = members.get(key)
    if value is None:
        return kind()
    if isinstance(value, LongValue) and kind is dict:
        raise ValueError(f'"{key}" is longer than {PIECE_CHARACTERS} characters')
    if not isinstance(value, kind):
        raise ValueError(f'"{key}" must be {JSON_TYPES[kind]}')
    return value


async def parse_body(
    body: bytes, prefix: str, reserve: Callable[[Publication], None]
) -> list[Publication] | RemoteDisconnect:
    """Parse one publication, an array of them or a remote command, in steps. Raise ValueError.

    *reserve* is called for each member of an array, and may refuse it by raising.
    """
    reader = JsonReader(body)
    if reader.peek() == "[":
        publications = []
        async for _ in reader.items():
            publications.append(parse_publication(await reader.read_object(MEMBER_NAMES), prefix))
            reserve(publications[-1])
        reader.expect_end()
        return publications
    members = await reader.read_object(MEMBER_NAMES)
    if members is None:
        await reader.read_value()  # for its error, if the body is not JSON
    reader.expect_end()
    if members is not None and "command" in members and "stream" not in members:
        return _parse_command(members)
    return [parse_publication(members, prefix)]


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
    if isinstance(data, LongValue):
        data = data.text
    elif not isinstance(data, str | bytes):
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

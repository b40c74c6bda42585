"""Validate the arguments that `Broker.queues` and `RemoteQueues` have in common."""

from __future__ import annotations

from collections.abc import Iterable

from broker.embedding.arguments import check_text, wrong_type
from broker.embedding.program import build_message
from broker.errors import ClientIdentifierNotValid, TopicNameInvalid
from broker.packet.message import Message
from broker.packet.packets import Properties
from broker.queues.names import DELAY_PROPERTY, QUEUE, format_seconds, usable_log_name
from broker.runtime.placeholders import LiteralTopic, warn_of_placeholder
from broker.topic.name import MAXIMUM_LENGTH


def queue_log_names(queues: object) -> list[str]:
    """Return the distinct log names of one queue name or several. Raise TypeError or TopicNameInvalid."""
    if isinstance(queues, bytes) or not isinstance(queues, Iterable):
        raise wrong_type("queues", "a queue name or a list of names", queues)
    names = [queues] if isinstance(queues, str) else list(queues)
    for name in names:
        check_text("a queue name", name)
        warn_of_placeholder(name)
    return [usable_log_name(name) for name in dict.fromkeys(names)]


def build_job(
    client: str,
    queues: object,
    payload: bytes | str,
    properties: Properties | None,
    expect: int | None,
    delay: object,
) -> tuple[list[str], Message]:
    """Return the queue names and the message for the arguments of `publish`."""
    check_client_name(client)
    if expect is not None:
        check_index("expect", expect)
    names = [name.removeprefix(QUEUE) for name in queue_log_names(queues)]
    if not names:
        raise TopicNameInvalid("publish needs at least one queue")
    message = build_message(LiteralTopic(QUEUE + ",".join(names)), payload, 1, False, properties)
    message.client_id = client
    if delay is not None:
        pairs = [
            *message.properties.get("user_property", ()),
            (DELAY_PROPERTY, format_seconds("delay", delay)),
        ]
        message = message.with_(properties={**message.properties, "user_property": pairs})
    return names, message


def check_client_name(name: str) -> None:
    check_text("client", name)
    if not 0 < len(name.encode()) <= MAXIMUM_LENGTH or "\0" in name:
        raise ClientIdentifierNotValid(
            f"invalid client name {name!r:.60}: expected 1 to 65535 bytes without U+0000"
        )


def check_group(group: str) -> None:
    check_text("group", group)
    if any(character in group for character in "/+#\0"):
        raise ValueError(f"invalid group {group!r:.60}: it cannot contain / + # or U+0000")


def check_index(argument: str, value: object) -> None:
    if type(value) is not int:
        raise wrong_type(argument, "an index", value)

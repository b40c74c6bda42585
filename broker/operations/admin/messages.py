"""Routes for retained messages and publishing."""

from __future__ import annotations

import base64
import codecs
from collections.abc import Callable, Iterable, Iterator

from broker.core.state import Core
from broker.errors import ReasonCode
from broker.operations.admin.controls import Controls
from broker.operations.admin.openapi import BOOLEAN, INTEGER, STRING, record
from broker.operations.admin.paging import PAGING, Pager, page_of
from broker.operations.admin.routing import API, Field, Json, not_found, route
from broker.packet.message import Message
from broker.packet.wire import decode_text
from broker.runtime.placeholders import LiteralTopic
from broker.topic.match import match
from broker.topic.name import check_topic_filter, check_topic_name
from broker.transport.http11 import HttpError

PREVIEW_BYTES = 512
ENCODINGS = ("utf-8", "base64")

MESSAGE = record(
    topic=STRING,
    qos=INTEGER,
    payload=STRING,
    encoding={**STRING, "enum": ENCODINGS},
    size=INTEGER,
    truncated=BOOLEAN,
)


def describe_payload(start: bytes, size: int) -> Json:
    """Describe a payload of *size* bytes that begins with *start*."""
    truncated = len(start) < size
    try:
        text = codecs.utf_8_decode(start, "strict", not truncated)[0]  # the cut may split a character
        encoding = "utf-8"
    except UnicodeDecodeError:
        text = base64.b64encode(start).decode()
        encoding = "base64"
    return {"payload": text, "encoding": encoding, "size": size, "truncated": truncated}


def _describe(message: Message, maximum_bytes: int | None = PREVIEW_BYTES) -> Json:
    payload = describe_payload(message.payload[:maximum_bytes], len(message.payload))
    return {"topic": message.topic_name, "qos": message.qos, **payload}


class MessageRoutes:
    def __init__(self, core: Core, broker: Controls, pager: Pager) -> None:
        self._core = core
        self._broker = broker
        self._pager = pager

    @route(
        "GET",
        f"{API}/retained",
        page_of(MESSAGE),
        Field("filter", "A topic filter.", ""),
        *PAGING,
        scope="shared",
    )
    async def list_retained(self, filter: str, limit: int, cursor: str) -> Json:
        """List the retained messages, with the start of each payload."""
        if filter:
            check_topic_filter(filter)
        keys: Callable[[], Iterable[str]] = self._core.retained.topic_names
        lookup: Callable[[str], Message | None] = self._get_builtin
        if self._core.hooks.replaces_retained_store:
            found = {
                each.topic_name: each
                for each in await self._broker.list_retained(LiteralTopic(filter or "#"))
            }
            keys = found.keys
            lookup = found.get

        def select(topic_name: str) -> Iterator[Message]:
            if (not filter or match(filter, topic_name)) and (message := lookup(topic_name)) is not None:
                yield message

        return await self._pager.page("retained", keys, select, _describe, limit, cursor)

    @route("GET", API + "/retained/{topic}", MESSAGE, scope="shared")
    async def get_retained(self, topic: str) -> Json:
        """Return a retained message with its whole payload."""
        message = await self._broker.get_retained(LiteralTopic(topic))
        if message is None:
            raise not_found("retained message on", topic)
        return _describe(message, None)

    @route("DELETE", API + "/retained/{topic}", scope="shared")
    async def delete_retained(self, topic: str) -> None:
        """Delete a retained message by publishing an empty one, which subscribers receive."""
        if not await self._broker.delete_retained(LiteralTopic(topic)):
            raise not_found("retained message on", topic)

    @route(
        "POST",
        f"{API}/publish",
        record(matched=BOOLEAN),
        Field("topic", "The topic name."),
        Field("payload", "The payload.", ""),
        Field("encoding", "The encoding of `payload`.", "utf-8", choices=ENCODINGS),
        Field("qos", "At 1 and 2, the response waits until the message is stored.", 0, maximum=2),
        Field("retain", "Whether to retain the message.", False),
        scope="shared",
    )
    async def publish(self, topic: str, payload: str, encoding: str, qos: int, retain: bool) -> Json:
        """Publish a message. Access rules do not apply."""
        check_topic_name(topic)
        self._core.admission.check_topic(topic)
        decode_text(topic.encode(), self._core.config.protocol.disallowed_code_points == "reject")
        data = payload.encode()
        if encoding == "base64":
            try:
                data = base64.b64decode(data.translate(None, b"\r\n"), validate=True)
            except ValueError:
                raise HttpError(400, "payload is not valid base64") from None
        maximum = self._core.config.limits.maximum_packet_size
        if len(data) > maximum:
            raise HttpError(413, f"the payload is too large (limits.maximum_packet_size = {maximum})")
        reason = await self._broker.publish(LiteralTopic(topic), data, qos=qos, retain=retain)
        return {"matched": reason == ReasonCode.SUCCESS}

    def _get_builtin(self, topic_name: str) -> Message | None:
        return self._core.retained.get(topic_name, self._core.clock())

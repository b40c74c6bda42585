"""Routes for whole branches of retained topics."""

from __future__ import annotations

import asyncio
import heapq
import re
import zlib
from collections import Counter
from collections.abc import AsyncIterator

from broker.core.state import Core
from broker.operations.admin.controls import Controls
from broker.operations.admin.messages import MESSAGE, PREVIEW_BYTES, describe_payload
from broker.operations.admin.openapi import BOOLEAN, INTEGER, STRING, array, nullable, record
from broker.operations.admin.paging import DETAILS, contains
from broker.operations.admin.routing import API, Field, Json, route
from broker.packet.message import Message, Retained, as_message, retained_size
from broker.runtime.placeholders import LiteralTopic
from broker.runtime.timing import sleep
from broker.topic.match import match
from broker.topic.name import check_topic_filter, check_topic_name
from broker.transport.http11 import HttpError

MAX_DELETIONS = 10_000  # per request
DELETIONS_PER_STEP = 250  # these share a commit
MAX_LARGEST = 10

DIGITS = re.compile(r"[0-9]+")

LEVEL = record(
    name=STRING, below=INTEGER, message=nullable(record(**MESSAGE["properties"], checksum=INTEGER))
)
SIZE = record(topic=STRING, messages=INTEGER, bytes=INTEGER)


class TreeRoutes:
    def __init__(self, core: Core, broker: Controls) -> None:
        self._core = core
        self._broker = broker

    @route(
        "GET",
        f"{API}/retained-tree",
        record(items=array(LEVEL), remaining=INTEGER),
        Field("prefix", "The levels above, each followed by a slash. Empty lists the first level.", ""),
        Field("filter", "Count only the topics that match this filter.", "#"),
        Field("search", "Count only the topics that contain this text.", ""),
        DETAILS,
        Field("offset", "The number of levels to skip.", 0),
        Field("limit", "The most levels to return.", 100, minimum=1, maximum=1000),
        scope="shared",
    )
    async def list_levels(
        self, prefix: str, filter: str, search: str, offset: int, limit: int, details: bool = False
    ) -> Json:
        """List the next level of the retained topics by name, each with the number of topics below it."""
        check_topic_filter(filter)
        if prefix:
            check_topic_name(prefix)
            if not prefix.endswith("/"):
                raise HttpError(400, "prefix must end with a slash")
        needs_match = bool(prefix) and (filter != "#" or prefix.startswith("$"))
        below: Counter[str] = Counter()
        sort_keys: dict[str, str] = {}
        messages: dict[str, Retained] = {}
        async for chunk in self._find(filter if filter.startswith(prefix) else f"{prefix}#"):
            for topic_name, retained in chunk:
                if len(topic_name) < len(prefix) or (needs_match and not match(filter, topic_name)):
                    continue
                if not (contains(search, topic_name) or (details and _shows(retained, search))):
                    continue
                name, slash, _ = topic_name[len(prefix) :].partition("/")
                if name not in sort_keys:
                    sort_keys[name] = DIGITS.sub(lambda found: found[0].zfill(20), name.lower())
                below[name] += len(slash)
                if not slash:
                    messages[name] = retained
        names = heapq.nsmallest(offset + limit, sort_keys, key=sort_keys.__getitem__)[offset:]
        items = [
            {"name": name, "below": below[name], "message": _preview(messages.get(name))} for name in names
        ]
        return {"items": items, "remaining": max(0, len(below) - offset - limit)}

    @route("GET", f"{API}/retained-sizes", record(items=array(SIZE)), scope="shared")
    async def list_largest(self) -> Json:
        """List the first levels and the single topics whose retained messages take the most room."""
        counts: Counter[str] = Counter()
        sizes: Counter[str] = Counter()
        largest: list[tuple[int, str]] = []
        async for chunk in self._find("#"):
            measured = [(retained_size(retained), topic_name) for topic_name, retained in chunk]
            for size, topic_name in measured:
                level = topic_name.partition("/")[0]
                counts[level] += 1
                sizes[level] += size
            largest = heapq.nlargest(MAX_LARGEST, largest + measured)
        items: list[Json] = [
            {"topic": topic_name, "messages": 1, "bytes": size}
            for size, topic_name in largest
            if "/" in topic_name
        ]
        named = {item["topic"].partition("/")[0] for item in items}
        items += [
            {"topic": level, "messages": counts[level], "bytes": size}
            for level, size in sizes.most_common(MAX_LARGEST)
            if counts[level] > 1 or level not in named
        ]
        return {"items": heapq.nlargest(MAX_LARGEST, items, key=lambda item: item["bytes"])}

    @route(
        "DELETE",
        f"{API}/retained",
        record(deleted=INTEGER, more=BOOLEAN),
        Field("filter", "A topic filter."),
        scope="shared",
    )
    async def delete_matching(self, filter: str) -> Json:
        """Delete up to 10,000 retained messages by publishing empty ones. Repeat while `more` is true."""
        check_topic_filter(filter)
        names: list[str] = []
        async for chunk in self._find(filter):
            names += [topic_name for topic_name, _ in chunk]
            if len(names) > MAX_DELETIONS:
                break
        chosen = names[:MAX_DELETIONS]
        for start in range(0, len(chosen), DELETIONS_PER_STEP):
            step = chosen[start : start + DELETIONS_PER_STEP]
            await asyncio.gather(
                *(self._broker.publish(LiteralTopic(each), b"", qos=1, retain=True) for each in step)
            )
        return {"deleted": len(chosen), "more": len(names) > MAX_DELETIONS}

    async def _find(self, topic_filter: str) -> AsyncIterator[list[tuple[str, Retained]]]:
        """Yield the matching messages with their topics, and let other work run in between."""
        for chunk in await self._core.router.find_retained(topic_filter):
            yield [(each.topic_name if isinstance(each, Message) else each[1], each) for each in chunk]
            await sleep(0)


def _shows(retained: Retained, search: str) -> bool:
    return contains(search, as_message(retained).payload[:PREVIEW_BYTES].decode(errors="replace"))


def _preview(retained: Retained | None) -> Json | None:
    if retained is None:
        return None
    message = as_message(retained)
    payload = describe_payload(message.payload[:PREVIEW_BYTES], len(message.payload))
    return {
        "topic": message.topic_name,
        "qos": message.qos,
        **payload,
        "checksum": zlib.crc32(message.payload),
    }

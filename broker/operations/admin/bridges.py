"""Routes for bridges, the messages that they have set aside, and retained values that may differ."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from broker.core.source import PROGRAM
from broker.core.state import Core
from broker.errors import StoreUnavailable
from broker.operations.admin.messages import MESSAGE, PREVIEW_BYTES, describe_payload
from broker.operations.admin.openapi import BOOLEAN, INTEGER, NUMBER, STRING, array, nullable, record
from broker.operations.admin.paging import PAGING, counted_page_of
from broker.operations.admin.routing import API, Field, Json, not_found, route
from broker.packet.message import Message
from broker.topic.match import match
from broker.topic.name import check_topic_filter
from broker.transport.http11 import HttpError

if TYPE_CHECKING:
    from broker.bridge.link import Link
    from broker.bridge.set_aside import SetAsideMessage

MAX_LISTED_RETRIES = 20
TOPICS_PER_STEP = 500
COUNTS = ("connections", "sent", "received", "queued", "queued_bytes", "retrying", "set_aside", "pace")
BRIDGE = record(
    name=STRING,
    address=STRING,
    connected=BOOLEAN,
    state_seconds=NUMBER,
    **dict.fromkeys(COUNTS, INTEGER),
    oldest=nullable(record(topic=STRING, seconds_ago=NUMBER)),
    last_error=nullable(record(text=STRING, seconds_ago=NUMBER)),
    retries=array(record(topic=STRING, size=INTEGER, failures=INTEGER, reason=STRING)),
)
SET_ASIDE = record(index=INTEGER, seconds_ago=NUMBER, reason=STRING, **MESSAGE["properties"])
INDEX = Field("index", "The index of one message. 0 means all of them.", 0)
DIFFERENCE = record(
    topic=STRING, cause={**STRING, "enum": ("restored", "remote_restored", "remote_missing", "different")}
)
REMEDY = Field(
    "remedy",
    "`send` the local values, `delete` or `keep` them. `send_all` also sends those that are not listed.",
    choices=("send", "send_all", "delete", "keep"),
)
TOPIC_FILTER = Field("topic_filter", "Only the local topics that match this.", "")


def find_links(core: Core) -> dict[str, Link]:
    """Return the broker's bridges by name."""
    if not core.config.bridges:
        return {}
    from broker.bridge.service import BridgeService

    return next(each for each in core.services if isinstance(each, BridgeService)).links


class BridgeRoutes:
    def __init__(self, core: Core) -> None:
        self._core = core

    @route("GET", f"{API}/bridges", record(items=array(BRIDGE)), scope="node")
    async def list_bridges(self) -> Json:
        """List the bridges. `state_seconds` is the time since the link came up or went down."""
        return {"items": [await self._describe(name, link) for name, link in find_links(self._core).items()]}

    @route(
        "GET",
        API + "/bridge-messages/{name}",
        counted_page_of(SET_ASIDE, end=INTEGER),
        INDEX,
        *PAGING,
        scope="node",
    )
    async def list_set_aside(self, name: str, index: int, limit: int, cursor: str) -> Json:
        """List the messages that a bridge has set aside. Only a single message has its whole payload."""
        if not re.fullmatch("[0-9]{0,15}", cursor):
            raise HttpError(400, "cursor must be the `next` value of the previous page")
        items: list[Json] = []
        following = None
        set_aside = self._find(name).set_aside
        async for entry in set_aside.entries(index or int(cursor or 1), index):
            if len(items) == limit:
                following = str(entry.offset)
                break
            items.append(self._describe_entry(entry, None if index else PREVIEW_BYTES))
        _check_found(index, len(items))
        return {"items": items, "next": following, "total": len(set_aside), "end": set_aside.end}

    @route("POST", API + "/bridge-retries/{name}", record(retried=INTEGER), INDEX, scope="node")
    async def retry_set_aside(self, name: str, index: int) -> Json:
        """Move messages that were set aside to the end of the bridge's backlog."""
        count = await self._find(name).set_aside.remove(index, retry=True)
        _check_found(index, count)
        return {"retried": count}

    @route(
        "DELETE",
        API + "/bridge-messages/{name}",
        record(deleted=INTEGER),
        INDEX,
        Field("before", "Delete only below this index, such as the `end` of a list. 0 sets no bound.", 0),
        scope="node",
    )
    async def delete_set_aside(self, name: str, index: int, before: int) -> Json:
        """Delete messages that were set aside."""
        count = await self._find(name).set_aside.remove(index, retry=False, before=before)
        _check_found(index, count)
        return {"deleted": count}

    @route(
        "GET", API + "/bridge-differences/{name}", record(items=array(DIFFERENCE)), TOPIC_FILTER, scope="node"
    )
    async def list_differences(self, name: str, topic_filter: str) -> Json:
        """List the retained topics that may have another value on the remote broker."""
        causes = self._find(name).differences.causes()
        return {"items": [{"topic": each, "cause": causes[each]} for each in _select(causes, topic_filter)]}

    @route(
        "POST",
        API + "/bridge-differences/{name}",
        record(settled=INTEGER, remaining=INTEGER),
        REMEDY,
        TOPIC_FILTER,
        scope="node",
    )
    async def settle_differences(self, name: str, remedy: str, topic_filter: str) -> Json:
        """Settle those topics. Only a topic with an outgoing rule can be sent; its deletion crosses too."""
        core = self._core
        link = self._find(name)
        differences = link.differences
        if remedy.startswith("send") and not link.backlog.takes(1):
            raise HttpError(409, "the bridge is not connected, and queues nothing (bridges.queue_offline)")
        listed = await differences.find_bridged_topics() if remedy == "send_all" else differences.causes()
        topic_names = _select(listed, topic_filter)

        async def settle(topic_name: str) -> bool:
            if remedy != "send_all" and topic_name not in differences:  # a value has crossed meanwhile
                return False
            if remedy.startswith("send"):
                return link.backlog.add_current(topic_name)
            if remedy == "delete":
                await core.publishing.publish(PROGRAM, Message(topic_name, b"", 1, retain=True))
            differences.accept(topic_name)
            return True

        count = 0
        for start in range(0, len(topic_names), TOPICS_PER_STEP):
            count += sum(await asyncio.gather(*map(settle, topic_names[start : start + TOPICS_PER_STEP])))
        await core.journal.drain(core.config.capacity.grace_time)
        return {"settled": count, "remaining": len(differences.causes())}

    def _find(self, name: str) -> Link:
        if name not in find_links(self._core):
            raise not_found("bridge", name)
        return find_links(self._core)[name]

    async def _describe(self, name: str, link: Link) -> Json:
        oldest = None
        with suppress(StoreUnavailable):
            if stored := await link.backlog.read_oldest():
                oldest = {"topic": stored.message.topic_name, "seconds_ago": self._age(stored.timestamp_ms)}
        now = self._core.clock()
        context = link.context
        last_error = {"text": context.last_error, "seconds_ago": round(now - context.last_error_at, 1)}
        histories = list(link.outbox.retries.histories.items())[:MAX_LISTED_RETRIES]
        return {
            "name": name,
            "address": str(link.address),  # a URL may contain a token
            **link.gauges(),
            "connected": context.is_connected,
            "state_seconds": round(now - link.changed_at, 1),
            "oldest": oldest,
            "last_error": last_error if context.last_error else None,
            "retries": [
                {
                    "topic": flight.topic_name,
                    "size": len(flight.record.message.payload),
                    "failures": history.count,
                    "reason": history.reason,
                }
                for flight, history in histories
            ],
        }

    def _describe_entry(self, entry: SetAsideMessage, maximum_bytes: int | None) -> Json:
        message = entry.message
        return {
            "index": entry.offset,
            "seconds_ago": self._age(entry.timestamp_ms),
            "reason": entry.reason,
            "topic": message.topic_name,
            "qos": message.qos,
            **describe_payload(message.payload[:maximum_bytes], len(message.payload)),
        }

    def _age(self, timestamp_ms: int) -> float:
        return round(max(0.0, self._core.store_time.now() - timestamp_ms / 1000), 1)


def _select(topic_names: Iterable[str], topic_filter: str) -> list[str]:
    if topic_filter:
        check_topic_filter(topic_filter)
    return sorted(each for each in topic_names if not topic_filter or match(topic_filter, each))


def _check_found(index: int, count: int) -> None:
    if index and not count:
        raise HttpError(404, f"no message with the index {index} is set aside")

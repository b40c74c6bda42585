"""Store a bridge's outgoing messages until the remote broker has them."""

from __future__ import annotations

import asyncio

from broker.bridge.context import BridgeContext, translate
from broker.core.receipt import UNMATCHED, Receipt
from broker.core.sink import TopicSink
from broker.core.source import SYS, Source
from broker.errors import MqttError, QuotaExceeded, StoreUnavailable, TopicNameInvalid
from broker.packet.message import Message, as_message
from broker.queue_storage import Log, Logs
from broker.queue_storage.registry import PRIVATE
from broker.topic.name import MAXIMUM_LENGTH

LOG_PREFIX = PRIVATE + "bridge/"
LIVE_BACKLOG_BYTES = 1 << 20
RETAIN = "retain"  # log records have no RETAIN flag, so their unused ClientID field holds this instead


class Backlog(TopicSink):
    """Appends to a private log, in the commit that the publisher's acknowledgement waits for.

    Sent records are trimmed, so after a restart sending continues at the oldest one.
    """

    retries_release = True

    def __init__(self, context: BridgeContext, logs: Logs) -> None:
        self._context = context
        self._logs = logs
        self._rules = context.outgoing_rules
        self.watches_ordinary_topics = any(not rule.topic_filter.startswith("$") for rule in self._rules)
        self.name = LOG_PREFIX + context.settings.name
        self.next_offset = 1  # all earlier records have been acknowledged or dropped

    def open(self) -> Log:
        """Begin sending. A bridge that keeps up goes on forwarding when there is no room for stored data."""
        log = self._logs.open(self.name)
        log.live_bytes = LIVE_BACKLOG_BYTES
        return log

    def close(self) -> None:
        """End sending."""
        if log := self._logs.get(self.name):
            log.live_bytes = 0

    def gauges(self) -> dict[str, int]:
        log = self._logs.get(self.name)
        if log is None:
            return {"queued": 0, "queued_bytes": 0}
        return {"queued": log.newest + 1 - max(log.oldest, self.next_offset), "queued_bytes": log.size}

    async def trim(self) -> None:
        """Delete the records that have been sent."""
        log = self._logs.get(self.name)
        if log is not None and log.oldest < self.next_offset:
            try:
                await log.trim(self.next_offset)
            except StoreUnavailable as error:
                self._context.warn("trim", f"cannot delete sent messages: {error}")

    async def add_retained(self) -> None:
        """Append the local retained messages, except those that came in through this bridge."""
        context = self._context
        for index, rule in enumerate(self._rules):
            for chunk in await context.core.router.find_retained(rule.topic_filter):
                for message in map(as_message, chunk):
                    is_added = translate(self._rules[:index], message.topic_name) is not None
                    if not is_added and message.client_id != context.source.client_id:
                        self.write(SYS, message.with_(retain=True))
                await asyncio.sleep(0)

    def handles(self, topic_name: str) -> bool:
        return translate(self._rules, topic_name) is not None

    def opens_to_clients(self, topic_name: str) -> bool:
        return False

    def check(self, source: Source, message: Message) -> None:
        outgoing = self._outgoing(source, message)
        if outgoing is not None and self._may_refuse(source, outgoing):
            self._check_fits(outgoing)
            self._logs.check_append((self.name,), outgoing)

    def write(self, source: Source, message: Message) -> tuple[Message, Receipt]:
        context = self._context
        outgoing = self._outgoing(source, message)
        if outgoing is None:
            return message, UNMATCHED
        if not (outgoing.qos or message.retain or context.is_connected):
            context.drop(message, "bridge_offline")
            return message, UNMATCHED
        may_refuse = self._may_refuse(source, outgoing)
        is_release = message.qos == 2 and source.origin == "client" and source.session is not None
        try:
            if not may_refuse:  # otherwise `check` has done this
                self._check_fits(outgoing)
            append = self._logs.append((self.name,), outgoing, owned=is_release and may_refuse)
        except MqttError as error:
            if may_refuse:
                raise
            context.drop(message, "store_failed" if isinstance(error, StoreUnavailable) else "bridge_full")
            return message, UNMATCHED
        if is_release or source.origin == "will":
            append.owned = True  # the sender will not try again after a failed commit
        return message, Receipt(True, append.batch)

    def _outgoing(self, source: Source, message: Message) -> Message | None:
        target = translate(self._rules, message.topic_name)
        if target is None or source is self._context.source:
            return None
        topic_name, qos = target
        flag = RETAIN if message.retain else ""
        return message.with_(topic_name=topic_name, qos=min(qos, message.qos), client_id=flag)

    def _may_refuse(self, source: Source, outgoing: Message) -> bool:
        can_retry = outgoing.qos > 0 and source.origin in ("client", "program")
        return can_retry and self._context.settings.queue_full == "refuse"

    def _check_fits(self, outgoing: Message) -> None:
        settings = self._context.settings
        if len(outgoing.topic_name.encode()) > MAXIMUM_LENGTH:
            raise TopicNameInvalid(f"the topic is too long with the remote_prefix of bridge {settings.name}")
        log = self._logs.get(self.name)
        if log is not None and log.staged_size >= settings.maximum_bytes:
            raise QuotaExceeded(
                f"the backlog of bridge {settings.name} is full "
                f"(bridges.maximum_bytes = {settings.maximum_bytes})",
                reason_string="the bridge's backlog is full",
            )

"""Store a bridge's outgoing messages until the remote broker has them."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from broker.bridge.context import RETAIN, BridgeContext
from broker.bridge.differences import Differences
from broker.bridge.progress import Progress
from broker.config.bridge import LOOP_PROPERTY
from broker.core.receipt import MATCHED, UNMATCHED, Receipt
from broker.core.sink import TopicSink
from broker.core.source import SYS, Sender, Source
from broker.errors import MqttError, QuotaExceeded, StoreUnavailable, TopicNameInvalid
from broker.packet.message import Message, as_message
from broker.queues.storage import Log, Logs, Record
from broker.queues.storage.registry import PRIVATE
from broker.runtime.timing import sleep
from broker.store.budget import CLIENT_RESERVE_BYTES
from broker.topic.name import MAXIMUM_LENGTH

LOG_PREFIX: Final = PRIVATE + "bridge/"
LIVE_BACKLOG_BYTES: Final = 1 << 20
SHORTAGE_SECONDS: Final = 10.0  # how long after a refusal the backlog counts as short of room
MAX_CHANGED_TOPICS: Final = 100_000  # the retained messages of further topics are queued like others
MAX_SHORT_TOPIC_LENGTH: Final = MAXIMUM_LENGTH // 4  # is not too long in UTF-8, whatever its characters
MAX_RUN_RECORD_BYTES: Final = 96 << 10  # above any packet of the fast lane, with a remote prefix
TOPICS_PER_STEP: Final = 500
CHANGED: Final = b"changed"
DELETED: Final = b"deleted"


class BridgeBacklog(TopicSink):
    """Appends to a private log, in the commit that the publisher's acknowledgement waits for.

    Of the messages that are not queued while the link is down, only the latest retained one of each topic
    matters. A note records that the topic has changed, and `add_changed` looks up its value.
    """

    retries_release = True
    takes_mixed_runs = True

    def __init__(self, context: BridgeContext, logs: Logs) -> None:
        core = context.core
        settings = context.settings
        self._context = context
        self._logs = logs
        self._rules = context.outgoing_rules
        self.watches_ordinary_topics = any(not rule.topic_filter.startswith("$") for rule in self._rules.all)
        self.name = LOG_PREFIX + settings.name
        self.progress = Progress(context)
        self.differences = Differences(context)
        self.state_source = Sender("sys")  # the publisher on `local_state_topic`
        self.on_append: Callable[[], None] = lambda: None  # after an append that needs no commit
        self._left_out_topics: set[str] = set()  # the changed topics for which the backlog was too crowded
        self._names = (self.name,)
        self._may_refuse = settings.queue_full == "refuse"
        # The lowest QoS that is queued while the link is down.
        self._offline_qos = 3 if not settings.queue_offline else 0 if core.config.limits.queue_qos_0 else 1
        # Otherwise nothing happens between `check` and `write` at QoS 1, so `write` alone can refuse.
        self._has_earlier_step = len(core.config.bridges) > 1 or core.hooks.on_taken.is_handled
        self._changed_prefix = f"{context.note_key}/retained/"
        self._changed_topics: dict[str, None] = {}
        self._queued_deletions: dict[str, int] = {}  # offsets by local topic, if an outage would discard them
        self._full_at = -inf

    @property
    def log(self) -> Log | None:
        return self._logs.get(self.name)

    @property
    def is_short(self) -> bool:
        """True if the backlog is half full, or has just had no room for a message."""
        log = self.log
        is_half_full = log is not None and 2 * log.size > self._context.settings.maximum_bytes
        return is_half_full or self._context.core.clock() - self._full_at < SHORTAGE_SECONDS

    def load(self) -> None:
        notes = self._context.core.notes.items_with_prefix(self._changed_prefix)
        self._changed_topics = {key.removeprefix(self._changed_prefix): None for key, _ in notes}

    def open(self) -> Log:
        """Begin sending. A bridge that keeps up goes on forwarding when there is no room for stored data."""
        log = self._logs.open(self.name)
        log.live_bytes = LIVE_BACKLOG_BYTES
        return log

    def close(self) -> None:
        """End sending."""
        self.on_append = lambda: None
        if log := self.log:
            log.live_bytes = 0

    async def trim(self) -> None:
        """Store the progress, and delete the finished records."""
        if (log := self.log) is None:
            return
        self.progress.save()
        self._forget_finished_deletions()
        first = self.progress.first_unfinished()
        if log.oldest < first:
            try:
                await log.trim(first)
            except StoreUnavailable as error:
                self._context.warn("trim", f"cannot delete sent messages: {error}")

    def takes(self, qos: int) -> bool:
        """Return True if messages of this QoS are queued now."""
        return self._context.is_online or qos >= self._offline_qos

    def describe_refusal(self, outgoing: Message) -> str:
        """Return why there is no room for a message, or "" if there is."""
        try:
            self._check_room(outgoing)
        except MqttError as error:
            return str(error)
        return ""

    async def read_oldest(self) -> Record | None:
        """Return the oldest unfinished record. Raise StoreUnavailable."""
        log = self.log
        records = [] if log is None else await log.read(self.progress.first_unfinished(), 1)
        return records[0] if records else None

    def add_again(self, outgoing: Message) -> None:
        """Append a message that was in the backlog before. Raise MqttError if there is no room."""
        self._check_fits(self.log, outgoing)
        self._logs.append(self._names, outgoing).owned = True

    # ---- retained messages

    async def add_retained(self, remote_topics: set[str] | None = None) -> None:
        """Append the local retained messages, except those that came in through this bridge or will.

        With *remote_topics*, append only the messages that go to those topics.
        """
        context = self._context
        for rule in self._rules.all:
            for chunk in await context.core.router.find_retained(rule.topic_filter):
                for message in map(as_message, context.core.router.still_retained(chunk)):
                    target = self._rules.translate(message.topic_name)
                    is_outdated = self.differences.awaits_remote_value(message.topic_name)
                    if target is None or target.rule is not rule or is_outdated:
                        continue
                    if remote_topics is None or target.topic_name in remote_topics:
                        self._add_retained(message)
                await sleep(0)

    async def add_changed(self) -> None:
        """Append the current value of each retained topic that changed while the link was down."""
        for count, topic_name in enumerate(list(self._changed_topics), 1):
            await self._add_change(topic_name)
            if count % TOPICS_PER_STEP == 0:
                await sleep(0)

    async def add_left_out(self) -> None:
        """Append the current value of the retained topics that a crowded backlog has left out."""
        for count, topic_name in enumerate(list(self._left_out_topics), 1):
            if self._is_crowded():
                break
            await self._add_change(topic_name)
            if count % TOPICS_PER_STEP == 0:
                await sleep(0)

    async def _add_change(self, topic_name: str) -> None:
        core = self._context.core
        found = [each for chunk in await core.router.find_retained(topic_name) for each in chunk]
        if topic_name in self._changed_topics:
            if found:
                self._add_retained(as_message(found[0]))
            elif core.notes.get(self._changed_prefix + topic_name) == DELETED:
                self._add_retained(Message(topic_name))
            self._forget_change(topic_name)

    def keep_deletions(self) -> None:
        """Call this before discarding the backlog. Sending the retained values again would clear no topic."""
        self._forget_finished_deletions()
        for topic_name in self._queued_deletions:
            self._record_change(Message(topic_name))
        self._queued_deletions.clear()

    def _forget_finished_deletions(self) -> None:
        if deletions := self._queued_deletions:
            first = self.progress.first_unfinished()
            self._queued_deletions = {name: offset for name, offset in deletions.items() if offset >= first}

    def forget_changes(self) -> None:
        """Call this instead of `add_changed` if the backlog has the changes already."""
        for topic_name in self._changed_topics.keys() - self._left_out_topics:
            self._forget_change(topic_name)

    def add_current(self, topic_name: str) -> bool:
        """Append a topic's retained value. Return False if none can go out. Raise MqttError without room."""
        core = self._context.core
        message = core.retained.get(topic_name, core.clock())
        if message is None and self.differences.was_cleared(topic_name):
            message = Message(topic_name)
        if message is None or not self.differences.can_send(topic_name):
            return False
        properties = dict(message.properties)
        pairs = properties.pop("user_property", ())
        mark = (LOOP_PROPERTY, self._context.loop_digest(message.payload))  # it has this if it came in here
        if others := [pair for pair in pairs if tuple(pair) != mark]:
            properties["user_property"] = others
        if outgoing := self._outgoing(SYS, message.with_(retain=True, qos=1, properties=properties)):
            self.add_again(outgoing)
            self.differences.record_sent([topic_name])
            self.differences.accept(topic_name)
            self.on_append()
        return True

    def _add_retained(self, message: Message) -> None:
        context = self._context
        if message.client_id != context.source.client_id:
            source = self.state_source if message.topic_name == context.local_state_topic else SYS
            self.write(source, message.with_(retain=True))

    def _record_change(self, message: Message) -> bool:
        """Note that a retained value has changed. Return False if there are too many topics."""
        topic_name = message.topic_name
        if len(self._changed_topics) >= MAX_CHANGED_TOPICS and topic_name not in self._changed_topics:
            return False
        self._changed_topics[topic_name] = None
        change = CHANGED if message.payload else DELETED
        self._context.core.notes.put(self._changed_prefix + topic_name, change)
        return True

    def _forget_change(self, topic_name: str) -> None:
        if topic_name in self._changed_topics:
            del self._changed_topics[topic_name]
            self._left_out_topics.discard(topic_name)
            self._context.core.notes.delete(self._changed_prefix + topic_name)

    # ---- the sink

    def handles(self, topic_name: str) -> bool:
        return self._rules.translate(topic_name) is not None

    def opens_to_clients(self, topic_name: str) -> bool:
        return False

    def check(self, source: Source, message: Message) -> None:
        if not (self._has_earlier_step or message.qos == 2 or message.retain):
            return
        outgoing = self._outgoing(source, message)
        if outgoing is not None and self.takes(outgoing.qos) and self._can_retry(source, message, outgoing):
            try:
                self._check_room(outgoing)
            except MqttError:
                self._full_at = self._context.core.clock()
                raise

    def write(self, source: Source, message: Message) -> tuple[Message, Receipt]:
        outgoing = self._outgoing(source, message)
        if outgoing is None:
            return message, UNMATCHED
        is_crowding = message.is_expendable and source.origin != "sys" and self._is_crowded()
        if is_crowding or not self.takes(outgoing.qos):
            if not message.retain:
                self._context.drop(message, "bridge_full" if is_crowding else "bridge_offline")
                return message, UNMATCHED
            if self._record_change(message):
                if is_crowding:
                    self._left_out_topics.add(message.topic_name)
                self.differences.record_change(message)
                return message, MATCHED
        can_retry = self._can_retry(source, message, outgoing)
        is_release = message.qos == 2 and source.origin == "client" and source.session is not None
        is_promised = is_release and can_retry  # `check` has accepted it at PUBLISH
        log = self._logs.get(self.name)
        try:
            if not is_promised:
                self._check_fits(log, outgoing)
            is_final = is_release or source.origin == "will" or message.is_unawaited
            if log is None or is_final:
                append = self._logs.append(self._names, outgoing, owned=is_promised)
                append.owned = is_final  # their senders do not try again
                batch = append.batch
            else:
                batch = self._logs.append_private(log, [outgoing])
        except MqttError as error:
            self._full_at = self._context.core.clock()
            if can_retry:
                raise
            reason = "store_failed" if isinstance(error, StoreUnavailable) else "bridge_full"
            self._context.drop(message, reason)
            return message, UNMATCHED
        if message.retain:
            if self._context.is_connected or self._context.settings.queue_offline:
                self._forget_change(message.topic_name)
            else:  # the backlog is discarded if the reconnection fails
                self._record_change(message)
            if message.payload or self._context.settings.queue_offline:
                self._queued_deletions.pop(message.topic_name, None)
            elif (log := self.log) is not None:
                self._queued_deletions[message.topic_name] = log.staged_newest
            self.differences.record_change(message)
        if batch:
            return message, Receipt(True, batch)
        self.on_append()
        return message, MATCHED

    def promises_storage(self, topic_name: str) -> bool:
        return self._may_refuse

    def write_run(self, source: Source, messages: list[Message]) -> tuple[int, list[bytes]] | None:
        context = self._context
        settings = context.settings
        log = self._logs.get(self.name)
        if log is None or log.staged_size + len(messages) * MAX_RUN_RECORD_BYTES > settings.maximum_bytes:
            return None
        if settings.maximum_messages and self._count_queued(log) + len(messages) > settings.maximum_messages:
            return None
        lowest_qos = 0 if context.is_online else self._offline_qos
        run = []
        for message in messages:
            target = self._rules.translate(message.topic_name)
            if target is None or len(target.topic_name) > MAX_SHORT_TOPIC_LENGTH:
                return None
            qos = 1 if target.qos else 0
            if qos < lowest_qos:
                return None
            run.append(Message(target.topic_name, message.payload, qos))
        try:
            batch = self._logs.append_private(log, run)
        except MqttError:
            return None
        if batch:
            for topic_name in {message.topic_name for message in messages}:
                context.core.journal.require_commit(-1, topic_name)  # for its fsync level
        else:
            self.on_append()
        return batch, [b""] * len(messages)

    def _outgoing(self, source: Source, message: Message) -> Message | None:
        target = self._rules.translate(message.topic_name)
        if target is None or source is self._context.source:
            return None
        topic_name, qos, _ = target
        if source is self.state_source and topic_name == self._context.state_topic:
            return None  # the link reports its state there itself
        if message.qos < qos:
            qos = message.qos
        flag = RETAIN if message.retain else ""
        return Message(topic_name, message.payload, qos, False, message.properties, flag, message.expires_at)

    def _can_retry(self, source: Source, message: Message, outgoing: Message) -> bool:
        """Return True if a message that does not fit is refused instead of dropped."""
        is_waiting = source.origin in ("client", "program") and not message.is_unawaited
        return self._may_refuse and outgoing.qos > 0 and is_waiting

    def _is_crowded(self) -> bool:
        """Return True if the remaining room is for acknowledged messages."""
        log = self.log
        if log is None:
            return False
        settings = self._context.settings
        if 0 < settings.maximum_messages <= 2 * self._count_queued(log):
            return True
        spare_bytes = max(CLIENT_RESERVE_BYTES, log.live_bytes // 2)
        is_disk_short = log.staged_size > spare_bytes and log.storage.is_short
        return is_disk_short or 2 * log.staged_size > settings.maximum_bytes

    def _check_room(self, outgoing: Message) -> None:
        self._check_fits(self.log, outgoing)
        self._logs.check_append(self._names, outgoing)

    def _check_fits(self, log: Log | None, outgoing: Message) -> None:
        settings = self._context.settings
        topic_name = outgoing.topic_name
        if len(topic_name) > MAX_SHORT_TOPIC_LENGTH and len(topic_name.encode()) > MAXIMUM_LENGTH:
            raise TopicNameInvalid(f"the topic is too long with the remote_prefix of bridge {settings.name}")
        if log is None:
            return
        if log.staged_size >= settings.maximum_bytes:
            raise self._full_error(f"maximum_bytes = {settings.maximum_bytes}")
        if settings.maximum_messages and self._count_queued(log) >= settings.maximum_messages:
            raise self._full_error(f"maximum_messages = {settings.maximum_messages}")

    def _count_queued(self, log: Log) -> int:
        """Return the number of messages besides those that may be in flight."""
        context = self._context
        return self.progress.unfinished(log) - (context.settings.in_flight if context.is_online else 0)

    def _full_error(self, setting: str) -> QuotaExceeded:
        return QuotaExceeded(
            f"the backlog of bridge {self._context.settings.name} is full (bridges.{setting})",
            reason_string="the bridge's backlog is full",
        )

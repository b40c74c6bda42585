"""Ordered delivery of streams to connections.

A Feed is the position of one subscription in one log. While it is paused, replaying or catching up, it has
a Reader of its own. Once it reaches the position of its Stream's shared Reader, it drops its own and is
live: new records are then encoded once for all feeds with the same identifier. Both changes happen at
equal positions and without waiting, so no record is skipped or repeated.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from broker.cable.gaps import ALL_STREAMS, Gaps
from broker.cable.protocol import (
    EXCLUDE_PROPERTY,
    HistoryRequest,
    broadcast_option,
    message_body,
    message_head,
    topic_for,
)
from broker.core.receipt import MATCHED, Receipt
from broker.core.revocation import run_at_once
from broker.core.sink import TopicSink
from broker.core.source import Sender, Source
from broker.core.state import Core
from broker.errors import HookUnavailable, MqttError
from broker.hook.answers import ALLOWED
from broker.hook.base import ClientInfo
from broker.packet.message import Message
from broker.packet.packets import SubscribeRequest
from broker.queues.sink import StreamPublisher
from broker.queues.storage import Log, Logs, Reader, Record
from broker.runtime.extension import replaceable
from broker.transport.frames import text_frame
from broker.web.json_text import dump

RECORDS_PER_STEP = 256
WRITE_BYTES = 64 * 1024
SINCE_ANY_TIME = 1  # the lowest `since`; it is not a moment at which a client was connected
OVERTAKEN = "unsent messages were dropped from the history (see the limits in [streams])"


class Recipient(Protocol):
    """What a stream needs from a connection."""

    info: ClientInfo
    digest: str
    extended: bool  # its protocol has history
    is_blocked: bool

    def offer(self, frame: bytes) -> bool: ...
    def write_now(self, frame: bytes) -> bool: ...
    def when_drained(self, callback: Callable[[], None]) -> None: ...
    def disconnect(self, reason: str, reconnect: bool) -> None: ...
    def drop_as_slow(self, cause: str = ...) -> None: ...
    def close_as_busy(self) -> None: ...


class CableStreams(TopicSink):
    """The streams that have subscribers, by topic. Without logs, it gets their messages as a sink."""

    watches_ordinary_topics = True

    def __init__(self, core: Core, logs: Logs | None) -> None:
        self.core = core
        self.logs = logs
        self.created_at = core.store_time.now()
        self.by_topic: dict[str, Stream] = {}
        self.gaps = Gaps(core, self.tell_of_gap)
        if logs is None:
            core.sinks.add(self)
        else:
            logs.history.on_unrecorded = self._send_skipped
        core.router.on_permission_change.append(self._disconnect_revoked)

    @replaceable
    async def define(self, topic_name: str) -> None:
        """Start or go on recording a topic for a broadcast. In a cluster, raise MqttError."""
        if self.logs is None:
            return
        if self.core.journal.failure is None:
            await self.logs.define(topic_name)
        else:
            self.logs.note_unrecorded(topic_name)

    @replaceable
    async def prepare(self, topic_name: str) -> None:
        """Do the waiting that `open` needs in a cluster. Raise MqttError."""

    def open(self, topic_name: str) -> Stream:
        """Return the stream, to which the caller must add a feed. Raise MqttError."""
        stream = self.by_topic.get(topic_name)
        if stream is None:
            log = None if self.logs is None else self.logs.open(topic_name)
            stream = self.by_topic[topic_name] = Stream(self, topic_name, log)
            self._topics_changed()
        return stream

    def remove(self, topic_name: str) -> None:
        del self.by_topic[topic_name]
        self._topics_changed()

    def _topics_changed(self) -> None:
        if self.logs is None:
            self.core.sinks.invalidate()

    def handles(self, topic_name: str) -> bool:
        return topic_name in self.by_topic

    def write(self, source: Source, message: Message) -> tuple[Message, Receipt]:
        if not isinstance(source, StreamPublisher):  # PendingPublication delivers those itself
            self.send_unrecorded(message)
        return message, MATCHED

    @replaceable
    def send_unrecorded(self, message: Message, excluded: str = "") -> None:
        """Deliver a message that has no offset, except to the connection whose digest is *excluded*."""
        if stream := self.by_topic.get(message.topic_name):
            stream.pump()  # earlier records go first
            stream.send_each(message, 0, excluded)

    def _send_skipped(self, message: Message) -> None:
        if stream := self.by_topic.get(message.topic_name):
            self.send_unrecorded(message, broadcast_option(message, EXCLUDE_PROPERTY))
            stream.sent_skipped += 1

    def send_event(self, topic_name: str, body: bytes) -> None:
        """Send a presence event to the subscribers that may read the topic."""
        can_read = self.core.hooks.can_read
        stream = self.by_topic.get(topic_name)
        for audience in tuple(stream.audiences.values()) if stream else ():
            frame = audience.frame(body, 0)
            for socket in audience.everyone():
                if can_read.ask(socket.info.client_id, topic_name) is ALLOWED and not socket.offer(frame):
                    socket.drop_as_slow()

    def tell_of_gap(self, topic_name: str) -> None:
        """Send `reject_history` to the subscriptions of one stream, or of all, that can understand it."""
        topic_names = (
            self.by_topic.keys() if topic_name == ALL_STREAMS else self.by_topic.keys() & {topic_name}
        )
        subscriptions = {
            (socket, identifier)
            for each in topic_names
            for (identifier, _), audience in self.by_topic[each].audiences.items()
            for socket in audience.everyone()
            if socket.extended
        }
        for socket, identifier in subscriptions:
            if not socket.offer(text_frame(message_head(identifier) + b'"type":"reject_history"}')):
                socket.drop_as_slow()

    def recheck_subscriptions(self, client_id: str | None) -> None:
        """Do the same as `_disconnect_revoked` for the streams that `on_subscribe` no longer grants."""
        readers = [
            (socket, name, topic_name)
            for topic_name, stream in self.by_topic.items()
            for (_, name), audience in stream.audiences.items()
            for socket in audience.everyone()
            if client_id in (None, socket.info.client_id)
        ]
        for socket, name, topic_name in readers:
            run_at_once(self.core, self._recheck(socket, name, topic_name))

    async def _recheck(self, socket: Recipient, name: str, topic_name: str) -> None:
        request = SubscribeRequest(topic_for(name, self.core.config.cable.topic_prefix), 1)
        source = Sender("client", socket.info.client_id, socket.info)
        try:
            granted = await self.core.subscriptions.ask_hooks(source, request)
        except HookUnavailable:
            socket.close_as_busy()
        except MqttError:
            socket.disconnect("remote", True)
        else:
            if granted.topic_filter != topic_name:
                socket.disconnect("remote", True)

    def _disconnect_revoked(self) -> None:
        """Make the clients that may no longer read a stream reconnect, so that they are told of it."""
        permissions = self.core.router.read_permissions
        assert permissions is not None
        answers = [
            (socket, permissions.ask_for_client(socket.info, topic_name))
            for topic_name, stream in self.by_topic.items()
            for audience in stream.audiences.values()
            for socket in audience.everyone()
        ]
        for socket, answer in answers:
            if answer.is_outage:
                socket.close_as_busy()
            elif answer is not ALLOWED:
                socket.disconnect("remote", True)


class Audience:
    """The feeds that get identical bytes, because they use the same identifier and stream name."""

    __slots__ = ("_head", "_position", "behind", "key", "live")

    def __init__(self, identifier: str, name: str, epoch: str) -> None:
        self.key = (identifier, name)
        self._head = message_head(identifier)
        self._position = f',"stream_id":{dump(name)},"epoch":{dump(epoch)},"offset":'.encode()
        self.live: dict[Feed, Recipient] = {}
        self.behind: dict[Feed, Recipient] = {}

    def everyone(self) -> list[Recipient]:
        return [*self.live.values(), *self.behind.values()]

    def frame(self, body: bytes, offset: int) -> bytes:
        if offset:
            return text_frame(b"%b%b%b%d}" % (self._head, body, self._position, offset))
        return text_frame(b"%b%b}" % (self._head, body))

    def batches(self, bodies: list[tuple[bytes, int]]) -> Iterator[list[bytes]]:
        """Yield the frames for these bodies and offsets, in lists of about WRITE_BYTES."""
        frames = []
        size = 0
        for body, offset in bodies:
            frames.append(self.frame(body, offset))
            size += len(frames[-1])
            if size >= WRITE_BYTES:
                yield frames
                frames = []
                size = 0
        if frames:
            yield frames


class Stream:
    """The subscribers of one topic. A send may close a slow one, so loops run over copies."""

    __slots__ = ("_core", "_streams", "audiences", "reader", "sent_skipped", "topic_name")

    def __init__(self, streams: CableStreams, topic_name: str, log: Log | None) -> None:
        self._streams = streams
        self._core = streams.core
        self.topic_name = topic_name
        self.audiences: dict[tuple[str, str], Audience] = {}
        self.reader = None if log is None else Reader(log, log.newest + 1, self.pump)
        self.sent_skipped = 0 if log is None else log.skipped  # offsets of the next gap that nobody misses
        self.pump()

    @property
    def gap_end(self) -> float | None:
        """The Unix time before which a broadcast may have been lost on its way to the log, if any."""
        return self._streams.gaps.latest_end(self.topic_name)

    def may_have_forgotten(self, unix_seconds: float) -> bool:
        """Return True if a client asks for the time before a gap, or before a start without a store."""
        core = self._core
        if unix_seconds <= SINCE_ANY_TIME:
            return False
        if (gap_end := self.gap_end) is not None and unix_seconds < gap_end:
            return True
        if core.journal.has_store or core.config.cluster.enabled:
            return False
        started_at = core.store_time.to_unix(self._streams.created_at)
        return unix_seconds < math.floor(started_at)  # clients send whole seconds

    def audience(self, identifier: str, name: str) -> Audience:
        audience = self.audiences.get((identifier, name))
        if audience is None:
            audience = Audience(identifier, name, self.reader.log.epoch if self.reader else "")
            self.audiences[audience.key] = audience
        return audience

    def remove_if_empty(self, audience: Audience) -> None:
        if audience.live or audience.behind:
            return
        del self.audiences[audience.key]
        if not self.audiences:
            self._streams.remove(self.topic_name)
            if self.reader is not None:
                self.reader.close()

    def pump(self) -> None:
        """Send the new records to the live feeds."""
        reader = self.reader
        while reader is not None:
            records = reader.take(RECORDS_PER_STEP)
            if self._has_missed(reader) or reader.log.deleted:
                self._disconnect_all(reader.log)
            self._fan_out(records)
            if len(records) < RECORDS_PER_STEP:
                return

    def _has_missed(self, reader: Reader) -> bool:
        """Return True if *reader* has passed over messages that were not sent without their offsets."""
        dropped = reader.pop_dropped()
        if dropped is None:
            return False
        missed = dropped[1] + 1 - dropped[0] - self.sent_skipped
        self.sent_skipped = 0
        return missed > 0

    def _disconnect_all(self, log: Log) -> None:
        """Make the clients reconnect, so that `reject_history` tells them about the gap."""
        for audience in tuple(self.audiences.values()):
            for socket in audience.everyone():
                if log.deleted:
                    socket.disconnect("server_restart", True)
                else:
                    socket.drop_as_slow(OVERTAKEN)

    def _fan_out(self, records: list[Record]) -> None:
        bodies: list[tuple[bytes, int]] = []
        for record in records:
            message = record.message
            if self._has_expired(message):
                continue
            excluded = broadcast_option(message, EXCLUDE_PROPERTY)
            if excluded or self._core.hooks.inspects_delivery:
                self._send_shared(bodies)
                bodies.clear()
                self.send_each(message, record.offset, excluded)
            else:
                bodies.append((message_body(message), record.offset))
        self._send_shared(bodies)

    def _send_shared(self, bodies: list[tuple[bytes, int]]) -> None:
        if not bodies:
            return
        for audience in tuple(self.audiences.values()):
            for frames in audience.batches(bodies):
                data = b"".join(frames)
                count = len(frames)
                sockets = list(audience.live.values())
                for socket in sockets:
                    if socket.write_now(data):
                        socket.info.publish_sent += count
                    else:
                        socket.drop_as_slow()
                self._core.stats.publish_sent += count * len(sockets)

    def send_each(self, message: Message, offset: int, excluded: str) -> None:
        """Decide for each recipient. A message with offset 0 also goes to feeds that are not live."""
        body = message_body(message)
        for audience in tuple(self.audiences.values()):
            shared = audience.frame(body, offset)
            for socket in tuple(audience.live.values()) if offset else audience.everyone():
                allowed = self._admit(socket, message, offset, excluded)
                if allowed is None:
                    continue
                frame = shared if allowed is message else audience.frame(message_body(allowed), offset)
                if not socket.offer(frame):
                    socket.drop_as_slow()

    def send_record(self, socket: Recipient, audience: Audience, record: Record) -> None:
        """Send a record to one connection whose output is not blocked."""
        message = record.message
        if not self._has_expired(message):
            allowed = self._admit(socket, message, record.offset, broadcast_option(message, EXCLUDE_PROPERTY))
            if allowed is not None and not socket.offer(audience.frame(message_body(allowed), record.offset)):
                socket.drop_as_slow()

    def _admit(self, socket: Recipient, message: Message, offset: int, excluded: str) -> Message | None:
        if socket.digest == excluded:
            return None
        can_wait = offset > 0 and socket.extended
        try:
            allowed = self._core.router.ask_delivery_hooks(socket.info.client_id, message, can_wait=can_wait)
        except HookUnavailable:
            socket.close_as_busy()  # the client returns, and asks for its history
            return None
        if not isinstance(allowed, Message):
            return None
        socket.info.publish_sent += 1
        self._core.stats.publish_sent += 1
        return allowed

    def _has_expired(self, message: Message) -> bool:
        return message.expires_at is not None and message.expires_at <= self._core.clock()


class Feed:
    """One stream of one subscription. It starts paused at the head of the log."""

    __slots__ = ("_audience", "_last", "_reader", "_replayed", "_socket", "stream")

    def __init__(self, stream: Stream, socket: Recipient, identifier: str, name: str) -> None:
        self.stream = stream
        self._socket = socket
        self._audience = stream.audience(identifier, name)
        self._audience.behind[self] = socket
        self._last: int | None = 0  # the feed pauses after this offset; None: it goes live
        self._replayed: asyncio.Event | None = None
        self._reader: Reader | None = None
        if stream.reader is not None:
            self._reader = Reader(stream.reader.log, stream.reader.log.newest + 1, self._advance)

    def pause(self) -> None:
        self._last = 0
        shared = self.stream.reader
        if shared is not None and self in self._audience.live:
            self._audience.behind[self] = self._audience.live.pop(self)
            self._reader = Reader(shared.log, shared.position, self._advance)

    def resume(self) -> None:
        self._last = None
        self._advance()

    async def find_history(self, request: HistoryRequest) -> range | None:
        """Return the offsets that a paused feed has to replay, or None if they are not all there.

        The range starts at 0 if the request does not concern this stream.
        """
        if self._reader is None:
            return None
        log = self._reader.log
        name = self._audience.key[1]
        if name in request.positions:
            gap_end = self.stream.gap_end
            first_after_gap = 0 if gap_end is None else await _first_offset_since(log, gap_end)
            offsets = None if log.skipped else _offsets_after(log, request.positions[name])
            # Only a client that has got a message after the gap is sure to have been told of it.
            return offsets if offsets is not None and offsets.start > first_after_gap else None
        if not request.since:
            return range(0)
        first = await log.offset_at(request.since)
        if log.has_lost_since(request.since) or self.stream.may_have_forgotten(request.since):
            return None
        return range(first, log.newest + 1)

    async def replay(self, offsets: range) -> None:
        """Send these records as fast as the client reads them, and pause again."""
        if self._reader is None or not offsets.start:
            return
        self._reader.seek(offsets.start)
        self._last = offsets.stop - 1
        replayed = self._replayed = asyncio.Event()
        self._advance()
        await replayed.wait()
        self._replayed = None

    def skip_gap(self) -> None:
        """Move to the head if the next record is gone. The client must have been sent `reject_history`."""
        reader = self._reader
        if reader is not None and reader.position < reader.log.oldest:
            reader.seek(reader.log.newest + 1)

    def _advance(self) -> None:
        if self._last is None:
            self.stream.pump()
        shared = self.stream.reader
        for _ in range(RECORDS_PER_STEP):
            reader = self._reader
            if reader is None or shared is None:
                return
            if self._last is None and reader.position == shared.position:
                self._close_reader()
                self._audience.live[self] = self._audience.behind.pop(self)
                return
            if self._last is not None and reader.position > self._last:
                self._end_replay()
                return
            if not self._send_next(reader):
                return
        asyncio.get_running_loop().call_soon(self._advance)

    def _send_next(self, reader: Reader) -> bool:
        """Send one record, or return False. The socket or the reader then calls `_advance` later."""
        if self._socket.is_blocked:
            self._socket.when_drained(self._advance)
            return False
        records = reader.take(1)
        if reader.pop_dropped():
            self._socket.drop_as_slow(OVERTAKEN)
        elif records:
            self.stream.send_record(self._socket, self._audience, records[0])
        return bool(records)

    def _end_replay(self) -> None:
        if self._replayed is not None:
            self._replayed.set()

    def _close_reader(self) -> None:
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def close(self) -> None:
        self._close_reader()
        self._end_replay()
        self._audience.live.pop(self, None)
        self._audience.behind.pop(self, None)
        self.stream.remove_if_empty(self._audience)


async def _first_offset_since(log: Log, unix_seconds: float) -> int:
    """Like `Log.offset_at`, but return 0 if that record has been deleted."""
    first = await log.offset_at(unix_seconds)
    return 0 if log.has_lost_since(unix_seconds) else first


def _offsets_after(log: Log, position: Any) -> range | None:
    if not isinstance(position, dict) or position.get("epoch") != log.epoch:
        return None
    offset = position.get("offset")
    if type(offset) is not int or not log.oldest - 1 <= offset <= log.newest:
        return None
    return range(offset + 1, log.newest + 1)

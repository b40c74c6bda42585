"""Keeps the online and offline events that the queues refuse, and appends them when there is room.

An event has no sender that could try again, and a lost `offline` leaves a device online for good.
Subscribers get each event at once. Only its copy for the queues waits, in a note, ahead of the client's
later events.

At most two events wait for a client: the end of the connection that the queues know, and the beginning of the
present one. A connection that begins and ends in between is left out, so `online` and `offline` alternate.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from typing import Final

from broker.core.device_events import EVENT_PREFIX
from broker.core.sink import TopicSink
from broker.core.source import Sender
from broker.core.state import Core
from broker.errors import MqttError
from broker.packet.message import Message
from broker.runtime.diagnostics import LogLimiter

log = logging.getLogger("broker.queues")

NOTE_PREFIX: Final = "$events/"
BUDGET_BYTES_PER_CLIENT: Final = 8192  # the notes then take about a tenth of the memory budget at most
MAX_REFUSALS_PER_SWEEP: Final = 100
EVENT_SOURCE: Final = Sender("sys")  # the sink appends the messages of this sender directly

Event = tuple[str, str]  # the topic and the payload


class WaitingEvents:
    def __init__(self, core: Core, sink: TopicSink) -> None:
        self._core = core
        self._sink = sink
        self._warnings = LogLimiter(log, core.clock)
        self._keys: dict[str, None] = {}  # of the notes, in the order in which they are tried

    def load(self) -> None:
        self._keys = {key: None for key, _ in self._core.notes.items_with_prefix(NOTE_PREFIX)}

    def add(self, message: Message) -> None:
        """Append an event, or keep it. Raise MqttError if too many clients have waiting events."""
        key = NOTE_PREFIX + message.topic_name.removeprefix(EVENT_PREFIX).partition("/")[0]
        events = [*self._read(key), (message.topic_name, message.payload.decode())]
        refusal = self._append(events)
        if refusal is not None:
            if (
                key not in self._keys
                and len(self._keys) * BUDGET_BYTES_PER_CLIENT >= self._core.budget.maximum
            ):
                raise refusal
            text = "online and offline events are waiting for a queue: %.300s"
            self._warnings.log(logging.WARNING, "events", "", text, refusal)
            for event in _remove_superseded(events):
                self._core.publishing.report_refusal(EVENT_SOURCE, _to_message(event), refusal)
        self._write(key, events)

    def sweep(self) -> Iterator[None]:
        """Try the waiting events again. A refused client goes last, because others may use other queues."""
        refusals = 0
        for key in list(self._keys):
            events = self._read(key)
            refusals += self._append(events) is not None
            self._write(key, events)
            if refusals == MAX_REFUSALS_PER_SWEEP:
                return
            yield

    def _append(self, events: list[Event]) -> MqttError | None:
        """Move events from the list to the queues. Return the error that stopped this, if any."""
        while events:
            message = _to_message(events[0])
            try:
                if self._sink.handles(message.topic_name):  # its handler may have been deleted
                    self._sink.write(EVENT_SOURCE, message)
            except MqttError as refusal:
                return refusal
            del events[0]
        return None

    def _read(self, key: str) -> list[Event]:
        if key not in self._keys:
            return []
        try:
            stored = json.loads(self._core.notes.get(key) or b"[]")
            return [(EVENT_PREFIX + levels, str(payload)) for levels, payload in stored]
        except (ValueError, TypeError) as error:
            log.warning("ignoring the damaged note %.100r: %s", key, error)
            return []

    def _write(self, key: str, events: list[Event]) -> None:
        notes = self._core.notes
        self._keys.pop(key, None)
        if not events:
            notes.delete(key)
            return
        self._keys[key] = None
        stored = json.dumps(
            [(topic.removeprefix(EVENT_PREFIX), payload) for topic, payload in events]
        ).encode()
        if stored != notes.get(key):
            notes.put(key, stored)


def _to_message(event: Event) -> Message:
    topic_name, payload = event
    return Message(topic_name, payload.encode(), 1)


def _remove_superseded(events: list[Event]) -> list[Event]:
    """Remove and return the events that the newest one makes unnecessary."""
    if len(events) < 2:
        return []
    earlier, newest = (topic_name.rpartition("/")[2] for topic_name, _ in events[-2:])
    if earlier == newest:  # the queues take only one kind of event
        return [events.pop(-2)]
    if earlier == "online":
        return [events.pop(-2), events.pop()]
    return []

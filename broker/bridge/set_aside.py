"""Keep the messages that the remote broker refuses, until an operator retries or deletes them."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Final, NamedTuple

from broker.bridge.backlog import BridgeBacklog
from broker.bridge.context import BridgeContext
from broker.errors import MqttError
from broker.packet.message import Message
from broker.queues.storage import Logs, Record
from broker.queues.storage.copies import without_expiry

TRIM_STEP_MESSAGES: Final = 1000
MAX_REASON_LENGTH: Final = 400
LOG_SUFFIX: Final = "/set-aside"


class SetAsideMessage(NamedTuple):
    offset: int
    timestamp_ms: int  # when it was set aside
    reason: str
    message: Message  # as it was in the backlog


class SetAside:
    """A private log. A note lists the removed records that cannot be trimmed yet."""

    def __init__(self, context: BridgeContext, logs: Logs, backlog: BridgeBacklog) -> None:
        self._notes = context.core.notes
        self._logs = logs
        self._maximum_bytes = context.settings.maximum_bytes
        self._backlog = backlog
        self._key = context.note_key + LOG_SUFFIX
        self._log_name = backlog.name + LOG_SUFFIX
        self._removed: set[int] = set()

    def load(self) -> None:
        if log := self._logs.get(self._log_name):
            offsets = json.loads(self._notes.get(self._key) or b"[]")
            self._removed = {offset for offset in offsets if log.oldest <= offset <= log.newest}

    def __len__(self) -> int:
        log = self._logs.get(self._log_name)
        if log is None:
            return 0
        return log.newest + 1 - log.oldest - sum(offset >= log.oldest for offset in self._removed)

    @property
    def end(self) -> int:
        """The index that follows the newest message."""
        log = self._logs.get(self._log_name)
        return 1 if log is None else log.newest + 1

    def add(self, message: Message, reason: str) -> bool:
        """Keep a message of the backlog. Return False if there is no room."""
        log = self._logs.get(self._log_name)
        if log is not None and log.staged_size >= self._maximum_bytes:
            return False
        labelled = message.with_(client_id=f"{message.client_id}:{reason[:MAX_REASON_LENGTH]}")
        try:
            self._logs.append((self._log_name,), labelled).owned = True
        except MqttError:
            return False
        return True

    async def entries(self, first: int = 1, last: int = 0) -> AsyncIterator[SetAsideMessage]:
        """Yield the messages from index *first* to *last*, or to the current end. Raise StoreUnavailable."""
        log = self._logs.get(self._log_name)
        if log is None:
            return
        last = min(last or log.newest, log.newest)
        while first <= last and (records := await log.read(first)):
            for record in records:
                if log.oldest <= record.offset <= last and record.offset not in self._removed:
                    yield _entry_of(record)
            first = records[-1].offset + 1

    async def remove(self, index: int, retry: bool, before: int = 0) -> int:
        """Delete one message, or all if *index* is 0, and return their number once that is stored.

        With *retry*, move them to the end of the backlog. Raise MqttError if it has no room.
        With *before*, spare the messages from that index on.
        """
        count = 0
        try:
            async for entry in self.entries(index, index):
                if 0 < before <= entry.offset:
                    break
                if retry:
                    self._backlog.add_again(without_expiry(entry.message))
                self._removed.add(entry.offset)
                count += 1
                if count % TRIM_STEP_MESSAGES == 0:
                    await self._trim()
        finally:
            if count:
                await self._trim()
        await self._logs.sync()
        return count

    async def _trim(self) -> None:
        log = self._logs.open(self._log_name)
        self._save()
        oldest = log.oldest
        while oldest in self._removed:
            oldest += 1
        await log.trim(oldest)
        self._removed = {offset for offset in self._removed if offset >= log.oldest}
        self._save()

    def _save(self) -> None:
        if self._removed:
            self._notes.put(self._key, json.dumps(sorted(self._removed), separators=(",", ":")).encode())
        else:
            self._notes.delete(self._key)


def _entry_of(record: Record) -> SetAsideMessage:
    flag, _, reason = record.message.client_id.partition(":")
    return SetAsideMessage(record.offset, record.timestamp_ms, reason, record.message.with_(client_id=flag))

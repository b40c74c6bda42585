"""All logs of one broker, by name."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager

from broker.errors import Conflict, StoreUnavailable
from broker.packet.message import Message
from broker.queues.storage.appends import Append, Appender
from broker.queues.storage.clients import QueueClients
from broker.queues.storage.deleted_streams import DeletedStreams
from broker.queues.storage.history import StreamHistory
from broker.queues.storage.lease import Leases
from broker.queues.storage.log import Log
from broker.queues.storage.policy import LogPolicy, Retention, check_fits
from broker.queues.storage.removed import NOTE_PREFIX, NOTHING_REMOVED, Removed, decode_removed
from broker.queues.storage.session_states import JournalSessionStates, SessionStates
from broker.queues.storage.storage import LOG_OVERHEAD_BYTES, RECORD_OVERHEAD_BYTES, LogStorage
from broker.runtime.extension import replaceable
from broker.runtime.locks import KeyedLocks
from broker.runtime.timing import sleep
from broker.store.base import Table
from broker.store.chunks import encode_record
from broker.store.notes import NoteStore

logger = logging.getLogger("broker.store")

# A log with this prefix belongs to one service, which trims it. No Topic Name can refer to it, and iteration
# and `on_change` leave it out.
PRIVATE = "#"

LOGS_PER_STEP = 200  # retention yields to the event loop after this many
TRIM_FINISHED_FROM = 0.9  # of the total limit; early, because deleting from the store takes a moment


class Logs:
    """Defines, appends to and deletes logs. A log's name is a Topic Name, which the caller validates."""

    def __init__(self, storage: LogStorage, cursor_interval: float = 0.1, maximum_clients: int = 0) -> None:
        self._journal = storage.journal
        self._storage = storage
        self.history = StreamHistory(self._storage, self.delete)
        self._storage.on_history_change = self.history.update
        self._appender = Appender(self._storage, self.history, self.delete)
        self._logs: dict[str, Log] = {}
        self._by_policy: defaultdict[LogPolicy, dict[str, Log]] = defaultdict(dict)
        self._policies = {"": LogPolicy(), PRIVATE: LogPolicy()}
        self._claims = KeyedLocks()
        self.time = storage.time
        self.leases = Leases("local", storage.time)
        self.clients = QueueClients(self._storage, self.leases, cursor_interval, maximum_clients)
        self._journal_states = JournalSessionStates(self._storage)
        self.session_states: SessionStates = self._journal_states  # a cluster keeps them with its sessions
        self.on_change: Callable[[str], object] = lambda name: None  # a log was defined or deleted
        self.deleted_streams: DeletedStreams | None = None  # a cluster keeps them in NATS
        self.notes: NoteStore | None = None  # for removed records; a cluster keeps them in NATS
        storage.journal.participant = self._appender

    def set_policy(self, prefix: str, policy: LogPolicy) -> None:
        """Apply *policy* to names that start with *prefix*; the longest prefix wins. Call before `start`."""
        self._policies[prefix] = policy
        if policy.is_history:
            self.history.policy = policy

    def _policy_for(self, name: str) -> LogPolicy:
        log = self._logs.get(name)
        if log is not None:
            return log.policy
        return self._policies[max(filter(name.startswith, self._policies), key=len)]

    @replaceable
    async def start(self) -> None:
        """Load everything except the records. The journal must be started."""
        store = self._journal.store
        if store is None:
            return
        self._journal.mark_id_used(store.last_id(Table.CHUNK))
        async for row_id, row in self._storage.load(Table.LOG):
            name = row.values[0]
            log = self._add(Log(self._storage, row_id, name, self._policy_for(name)))
            log.restore(row)
            self._restore_removed(log)
            self._report_change(name)
        await self.clients.load(self._logs)
        await self._journal_states.load()

    @replaceable
    async def stop(self) -> None:
        """End background reads and pass the cursors to the journal, which the caller stops next."""
        for log in self._logs.values():
            log.resume_writing()
        self.clients.flush()
        await self._storage.cancel_tasks()

    @replaceable
    async def sync(self) -> None:
        """Wait until all changes so far, cursors included, are committed. Raise StoreUnavailable."""
        journal = self._journal
        before = journal.change_count
        self.clients.flush()
        await journal.wait_committed(journal.require_commit(before) or journal.pending_batch)

    @replaceable
    async def refresh(self) -> None:
        """In a cluster, catch up with the changes that other nodes have stored. Raise StoreUnavailable."""

    @replaceable
    async def sync_nodes(self) -> None:
        """In a cluster, wait until all nodes know the defined logs, and their earlier appends show here."""

    @replaceable
    def claim(self, name: str) -> AbstractAsyncContextManager[None]:
        """Wait until no other caller, on any node, is moving this queue's records or dead letters."""
        return self._claims.lock(name)

    def would_exceed(self, name: str, size: int, share: float) -> bool:
        """Return True if another record of this size would fill more than *share* of a log that is in use."""
        count, total = self.measure_waiting(name)
        if (log := self._logs.get(name)) is not None:
            staged_count, staged_size = log.staged_extent
            count += staged_count
            total += staged_size
        elif not count:
            return False
        retention = self._policy_for(name).retention_for(name) if log is None else log.retention
        return bool(retention.exceeded_limit(int((count + 1) / share), int((total + size) / share)))

    @replaceable
    def measure_waiting(self, name: str) -> tuple[int, int]:
        """Return the number and the size of the appends that a log does not show yet."""
        return 0, 0

    def gauges(self) -> dict[str, int | str]:
        return {
            "logs/count": len(self._logs),
            "logs/bytes": sum(policy.size for policy in set(self._policies.values())),
            "logs/memory": self._storage.memory_bytes,
            "logs/evicted/messages": self.history.evicted_messages,
            "logs/evicted/streams": self.history.evicted_streams,
            "logs/unrecorded": self.history.unrecorded_messages,
        }

    # ---- defining and deleting

    def __contains__(self, name: str) -> bool:
        return name in self._logs

    def __iter__(self) -> Iterator[Log]:
        return iter([log for name, log in self._logs.items() if not name.startswith(PRIVATE)])

    def retention_for(self, name: str) -> Retention:
        """Return the limits of a log, which need not exist."""
        return self._policy_for(name).retention_for(name)

    def under(self, prefix: str) -> Mapping[str, Log]:
        """Return a live view of the logs with the policy that was set for *prefix*."""
        return self._by_policy[self._policies[prefix]]

    def with_prefix(self, prefix: str) -> list[Log]:
        """Return the logs whose name starts with *prefix*, including private ones."""
        return [log for name, log in self._logs.items() if name.startswith(prefix)]

    def _report_change(self, name: str) -> None:
        if not name.startswith(PRIVATE):
            self.on_change(name)

    @replaceable
    def get(self, name: str) -> Log | None:
        """Return the log, or None if it is not defined. This never waits, so a node may be behind."""
        return self._logs.get(name)

    @replaceable
    def open(self, name: str) -> Log:
        """Return the log, defining it if necessary. Only a queue raises QuotaExceeded or StoreUnavailable."""
        log = self._logs.get(name)
        if log is None:
            self._journal.check_open()
            policy = self._policy_for(name)
            if not policy.is_history:
                self._journal.check_writable()
                policy.check_room(1, 0)
                self._storage.check_memory(LOG_OVERHEAD_BYTES + len(name))
            log = self._define(name)
        log.is_provisional = False
        log.mark_used()
        return log

    @replaceable
    async def define(self, name: str) -> Log:
        """Return the log, defining it if necessary. Unlike `open`, this can define one in a cluster."""
        return self.open(name)

    async def record(self, name: str) -> Log:
        """Define a stream that does not depend on readers, and wait for the store. Raise MqttError."""
        if name not in self._logs and self.history.oldest_idle is None:
            self._policy_for(name).check_room(1, 0)
            self._storage.check_memory(LOG_OVERHEAD_BYTES + len(name))
        log = await self.define(name)
        log.is_on_demand = False
        log.mark_used()
        log.save()
        await self.sync()
        return log

    @replaceable
    async def remove(self, name: str) -> None:
        """Delete a log with its cursors, and wait for the store. A stream with readers begins a new epoch."""
        log = self._logs[name]
        if not log.fits_one_trim:
            await log.trim(log.newest + 1)
        if not log.deleted:
            restart = log.policy.is_history and log.readers > 0  # a publish would not start recording again
            self.delete(name)
            if restart:
                self.open(name).is_on_demand = log.is_on_demand
            for client in self.clients.with_cursor_on(name):
                self.clients.delete_cursor(client, name)
        await self.sync()

    def delete(self, name: str) -> bool:
        """Delete a log and its records. Return False if it does not exist."""
        log = self._logs.pop(name, None)
        if log is None:
            return False
        log.destroy()
        self._note_removed(log, NOTHING_REMOVED)
        if log.policy.is_history and self.deleted_streams is not None:
            self.deleted_streams.add(name, log.last_ms)
        del self._by_policy[log.policy][name]
        log.policy.count -= 1
        log.policy.overhead_bytes -= LOG_OVERHEAD_BYTES + len(name)
        self._storage.release(LOG_OVERHEAD_BYTES + len(name))
        self._journal.require_fsync(log.fsync)
        self._report_change(name)
        return True

    def _add(self, log: Log) -> Log:
        self._logs[log.name] = self._by_policy[log.policy][log.name] = log
        log.policy.count += 1
        log.policy.overhead_bytes += LOG_OVERHEAD_BYTES + len(log.name)
        self._storage.reserve(LOG_OVERHEAD_BYTES + len(log.name))
        return log

    def _define(self, name: str) -> Log:
        policy = self._policy_for(name)
        if policy.is_history:
            self.history.make_room()
        log = self._add(Log(self._storage, self._journal.new_id(), name, policy))
        log.is_provisional = True
        if policy.is_history and self.deleted_streams is not None:
            log.lost_ms = self.deleted_streams.lost_ms(name)
        log.save()
        self._journal.require_fsync(log.fsync)
        self._report_change(name)
        return log

    # ---- records that are removed from the middle of a log

    @replaceable
    async def save_removed(self, log: Log, removed: Removed) -> None:
        """Store and set `log.removed`, for `Log.remove`. The caller holds the `claim`, and calls `sync`."""
        self._note_removed(log, removed)
        self._journal.require_fsync(log.fsync)

    def _note_removed(self, log: Log, removed: Removed) -> None:
        log.removed = removed
        if self.notes is None or not self._storage.is_durable:
            return
        if value := removed.encode():
            self.notes.put(f"{NOTE_PREFIX}{log.row_id}", value)
        else:
            self.notes.delete(f"{NOTE_PREFIX}{log.row_id}")

    def _restore_removed(self, log: Log) -> None:
        if self.notes is not None:
            log.removed = decode_removed(self.notes.get(f"{NOTE_PREFIX}{log.row_id}"))
        if log.removed.offsets.end > log.newest + 1:  # after a salvage, it would hide new records
            self._note_removed(log, NOTHING_REMOVED)

    # ---- appending

    @replaceable
    def append(
        self,
        names: Sequence[str],
        message: Message,
        *,
        expect: int | None = None,
        owned: bool = False,
        on_commit: Callable[[Append], object] | None = None,
    ) -> Append:
        """Append *message* to all the named logs or to none, defining them if necessary.

        With *expect*, append only if that is the last offset of the one log, counting appends that are
        waiting for their commit. An *owned* message is one that the broker has already accepted: it is
        exempt from quotas, and after a failed commit it is appended again, possibly at another offset.
        A stream never refuses: if it cannot record the message, it gets a gap and is not in the result.

        Raise Conflict, QuotaExceeded or StoreUnavailable without changing anything.
        """
        if len(names) > 1:
            names = list(dict.fromkeys(names))
        logs = [self._logs[name] for name in names if name in self._logs]
        timestamp_ms, encoded = self._appender.encode(logs, message)
        self._journal.check_open()
        if expect is not None:
            self._check_head(names, expect)
        queues = self._without_streams(names)
        if queues and not owned:
            self._check_room(queues, len(encoded))
        if len(queues) < len(names):
            names = [name for name in names if name in queues or self._admit(name, message, len(encoded))]
            logs = []
        if len(logs) < len(names):
            logs = [self._logs.get(name) or self._define(name) for name in names]
        stored = message.with_()  # without the frames that routing caches on the original
        stored.retain = False
        append = Append(logs, stored, owned, on_commit)
        append.is_history = not queues
        self._appender.stage(append, timestamp_ms, encoded)
        return append

    def append_unwritten(self, name: str, message: Message) -> bool:
        """Append a message that is stored only if it is not finished soon. Raise as `append` does.

        Return False, and do nothing, if the log has stored records that are unfinished.
        """
        log = self._logs.get(name)
        if log is None or not self._journal.ready or not log.try_stop_writing():
            return False
        timestamp_ms, encoded = self._appender.encode([log], message)
        self._check_room([name], len(encoded))
        log.append_unwritten(message.with_(retain=False), timestamp_ms, len(encoded))
        return True

    def _without_streams(self, names: Sequence[str]) -> list[str]:
        return [name for name in names if not self._policy_for(name).is_history]

    def _admit(self, name: str, message: Message, size: int) -> bool:
        """Return True if the stream can record *message*, or else leave a gap in it.

        A record may borrow the room of live traffic, because subscribers get the message through the log.
        """
        log = self._logs.get(name)
        if self._storage.has_live_room(size) and not (log and log.skipped):
            return True
        self.history.skip(log, message)
        self.note_unrecorded(name)
        return False

    def note_unrecorded(self, name: str) -> None:
        """If the topic has no stream, let its next one know that a message from now is missing."""
        if name not in self._logs and self.deleted_streams is not None:
            self.deleted_streams.add(name, self.time.now_ms())

    def append_run(self, log: Log, messages: list[Message]) -> int:
        """Append all *messages* or none, without copying them. They end at `log.staged_newest`.

        Return the batch to wait for, as `Append.batch` does. Raise QuotaExceeded or StoreUnavailable.
        """
        self._journal.check_open()
        self._journal.check_writable()
        timestamp_ms, first = self._appender.encode([log], messages[0])
        clock_offset = self._journal.clock_offset
        encoded = [first] + [encode_record(message, timestamp_ms, clock_offset) for message in messages[1:]]
        size = sum(map(len, encoded))
        check_fits(log.name, log.retention, len(messages), size)
        log.check_room(len(messages), size)
        self._check_total(log.policy, 0, size)
        self._storage.check_room(size, size + len(messages) * RECORD_OVERHEAD_BYTES)
        return self._appender.stage_run(log, messages, timestamp_ms, encoded)

    def append_private(self, log: Log, messages: list[Message]) -> int:
        """Like `append_run` for a private log, which has no limits of its own but may be live traffic."""
        journal = self._journal
        storage = self._storage
        if storage.is_durable:
            journal.check_open()
            journal.check_writable()
        timestamp_ms = max(storage.time.now_ms(), log.last_ms)
        clock_offset = journal.clock_offset
        encoded = [encode_record(message, timestamp_ms, clock_offset) for message in messages]
        size = sum(map(len, encoded))
        memory = size + len(messages) * RECORD_OVERHEAD_BYTES
        if log.staged_size + size <= log.live_bytes:
            storage.check_memory(memory)
        else:
            storage.check_room(size, memory)
        return self._appender.stage_run(log, messages, timestamp_ms, encoded)

    @replaceable
    def check_append(self, names: Sequence[str], message: Message, expect: int | None = None) -> None:
        """Raise the error that `append` would raise now, if any."""
        self._journal.check_open()
        names = self._without_streams(list(dict.fromkeys(names)))
        if not names:
            return
        _, encoded = self._appender.encode([], message)
        if expect is not None:
            self._check_head(names, expect)
        self._check_room(names, len(encoded))

    def _check_head(self, names: Sequence[str], expect: int) -> None:
        log = self._logs.get(names[0])
        newest = log.newest if log else 0
        if len(names) > 1:
            reason = f"expect needs exactly one queue, got {len(names)}"
        elif expect == (log.staged_newest if log else 0):
            return
        elif expect == newest:
            reason = f"expected newest index {expect}, but another append is in progress"
        else:
            reason = f"expected newest index {expect}, but it is {newest}"
        raise Conflict(reason, reason_string=reason)

    def _check_room(self, names: Sequence[str], size: int) -> None:
        self._journal.check_writable()
        memory = (size + RECORD_OVERHEAD_BYTES) * len(names)
        needs: dict[LogPolicy, tuple[int, int]] = {}
        is_live = True
        for name in names:
            log = self._logs.get(name)
            policy = self._policy_for(name) if log is None else log.policy
            is_live = is_live and log is not None and log.staged_size + size <= log.live_bytes
            new_logs, new_bytes = needs.get(policy, (0, 0))
            if log is None:
                new_logs += 1
                memory += LOG_OVERHEAD_BYTES + len(name)
                check_fits(name, policy.retention_for(name), 1, size)
            else:
                log.check_room(1, size)
            new_bytes += size
            self._check_total(policy, new_logs, new_bytes)
            needs[policy] = (new_logs, new_bytes)
        if is_live:
            self._storage.check_memory(memory)
        else:
            self._storage.check_room(size * len(names), memory)

    def _check_total(self, policy: LogPolicy, new_logs: int, size: int) -> None:
        if 0 < policy.maximum_total_bytes * TRIM_FINISHED_FROM < policy.size + size:
            self.clients.trim_finished()
        policy.check_room(new_logs, size)

    # ---- retention

    @replaceable
    async def enforce_retention(self) -> None:
        """Trim every log to its limits and delete the logs that have expired."""
        for count, log in enumerate(self, 1):
            try:
                await log.enforce_retention()
                if self._has_expired(log):
                    await log.trim(log.newest + 1)
            except StoreUnavailable as error:
                logger.error("cannot apply retention to %.100r: %s", log.name, error)
                if self._journal.failure is not None:
                    return  # each further log would wait for the journal's next retry
            if self._has_expired(log):
                self.delete(log.name)
            if count % LOGS_PER_STEP == 0:
                await sleep(0)

    def _has_expired(self, log: Log) -> bool:
        now = self._storage.time.now()
        has_records = log.staged_newest >= log.oldest
        if log.readers or (has_records and log.records_count_as_use) or self.clients.has_cursor_on(log.name):
            log.used_at = now
        return 0 < log.retention.expiry <= now - log.used_at and not log.deleted

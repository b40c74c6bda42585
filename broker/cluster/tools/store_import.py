"""`pybroker cluster import`: move a single broker's store into a new cluster."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

from broker.cable.sessions import NOTES_OWNER as CABLE_NOTES
from broker.cluster import bans, members, rewind
from broker.cluster.cable import sessions as cable_sessions
from broker.cluster.capacity import Capacity
from broker.cluster.entries import Codec
from broker.cluster.errors import ClusterError, NoAnswer
from broker.cluster.queue_storage import deleted_streams
from broker.cluster.queue_storage.registry import REMOVED_KIND, removed_name
from broker.cluster.sessions.adoption import MAX_FILL
from broker.cluster.tools.filling import Filling
from broker.cluster.tools.import_logs import LogImport
from broker.cluster.tools.import_sessions import SessionImport
from broker.cluster.tools.import_target import NatsTarget, Target
from broker.cluster.tools.maintenance import Maintenance
from broker.cluster.tools.progress import Progress, format_size
from broker.cluster.tools.store_reader import StoreReader, open_store
from broker.config import Config
from broker.core.ban_service import NOTE_PREFIX as BAN_NOTES
from broker.core.ban_service import REMOVAL_KIND, REMOVAL_PREFIX
from broker.queues.storage.deleted_streams import decode_entry
from broker.queues.storage.removed import NOTE_PREFIX as REMOVED_NOTES
from broker.runtime.diagnostics import quote
from broker.runtime.futures import start_task
from broker.store.base import Row, Table
from broker.store.notes import DELETED_STREAMS_PREFIX

CONCURRENT_WRITES = 16
USABLE_SHARE = 7 / 8  # of the room in NATS; the nodes keep the rest in reserve
# Their notes are part of other records, or mean nothing on another broker.
UNNEEDED_NOTES = (
    "$will",
    "$rules",
    "$recheck",
    "$clock",
    "$cursors",
    "$devices",
    "$online",
    "$queue-clients",
    "$cable-redis",
    "$store",
    "$bridge-up",
)


async def import_store(
    config: Config, path: str, progress: Progress, allow_loss: bool = False, dry_run: bool = False
) -> str:
    """Copy the store at *path*, and return a summary. Raise ClusterError or StoreError."""
    async with Maintenance(config.cluster, progress).connect() as cluster:
        filling = Filling(cluster, "import")
        await filling.check_replaceable()
        progress.begin("checking the store")
        with open_store(path) as store:
            plan = Target(cluster)
            sessions = await _copy(store, plan)
            store.is_validated = True
            await _check_account(cluster, plan.size)
            _check_memory(config, sessions, progress)
            _check_losses(plan, progress, allow_loss)
            summary = _summarize(plan)
            if dry_run:
                return f"would import {summary}"
            await _create_streams(cluster, filling)
            await _check_servers(cluster, plan.size)
            progress.begin("importing", plan.size)
            await _copy(store, NatsTarget(cluster))
        if list(await cluster.read_nodes()) != [cluster.id]:
            raise ClusterError("a node has joined during the import; stop all nodes, and try again")
        await filling.finish()
    return f"imported {summary}"


def _summarize(plan: Target) -> str:
    lines = [f"\n  {name}: {count}" for name, count in sorted(plan.counts.items()) if count]
    return format_size(plan.size) + "".join(lines)


async def _create_streams(cluster: Maintenance, filling: Filling) -> None:
    streams = cluster.streams
    await filling.clear()
    await cluster.manage("create", streams.shared, filling.marked(streams.shared, streams.shared.config))
    await cluster.manage("delete", streams.log, {})
    for stream in (streams.log, streams.state, streams.logs):
        await cluster.manage("create", stream, stream.config)


# ---- checks


async def _check_account(cluster: Maintenance, size: int) -> None:
    settings = cluster.settings
    account = await cluster.nats.call("$JS.API.INFO", b"")
    limit = account.get("tiers", {}).get(f"R{cluster.streams.replicas}", account)["limits"]["max_storage"]
    needed = cluster.streams.replicas * (settings.log_bytes + size / USABLE_SHARE)
    if 0 < limit < needed:
        raise ClusterError(
            f"the data and the log need {format_size(needed)} for all replicas, but the NATS account allows "
            f"{format_size(limit)}; raise its max_file"
        )


async def _check_servers(cluster: Maintenance, size: int) -> None:
    """A server reveals its limit only once the streams exist."""
    capacity = Capacity(cluster.streams)
    with contextlib.suppress(NoAnswer):
        await capacity.measure()
    room = capacity.total_bytes - capacity.foreign_bytes
    if size > USABLE_SHARE * room:
        raise ClusterError(
            f"the data needs {format_size(size / USABLE_SHARE)} beside the log, but NATS has room for "
            f"{format_size(room)}; raise the server's max_file_store, and run the import again"
        )


def _check_memory(config: Config, sessions: SessionImport, progress: Progress) -> None:
    """A single broker keeps long backlogs on disk, but a node keeps them in memory."""
    room = MAX_FILL * config.capacity.maximum_bytes
    size, client_id = sessions.largest_backlog
    if size > room:
        raise ClusterError(
            f"the backlog of session {quote(client_id)} needs {format_size(size)} in the memory of one node; "
            "set capacity.maximum_bytes to at least twice that, or let the client receive its messages first"
        )
    if size > config.limits.maximum_queued_bytes:
        progress.say(
            f"warning: session {quote(client_id)} has a backlog of {format_size(size)}, so it can queue no "
            "new messages unless you raise limits.maximum_queued_bytes"
        )
    if sessions.backlog_bytes > room:
        progress.say(
            f"warning: the backlogs need {format_size(sessions.backlog_bytes)} of memory; start at least "
            f"{math.ceil(sessions.backlog_bytes / room)} nodes together, or raise capacity.maximum_bytes"
        )


def _check_losses(plan: Target, progress: Progress, allow_loss: bool) -> None:
    for loss in plan.losses:
        progress.say(f"cannot import {loss}")
    if unlisted := plan.loss_count - len(plan.losses):
        progress.say(f"cannot import {unlisted} more")
    if plan.loss_count and not allow_loss:
        raise ClusterError("nothing was imported; to import the rest without these, pass --allow-loss")


# ---- copying


async def _copy(store: StoreReader, target: Target) -> SessionImport:
    sessions = SessionImport(store, target)
    logs = LogImport(store, target)
    await _copy_notes(store, target)
    await _copy_rows(store.rows(Table.SESSION), sessions.copy)
    await target.retain(_retained_entries(store, target))
    await _copy_rows(store.rows(Table.LOG), logs.copy_log)
    await _copy_rows(store.rows(Table.QUEUE_CLIENT), logs.copy_client)
    if store.rewind is not None:
        record = rewind.encode_record(store.rewind, time.time())
        await target.put(target.streams.shared, rewind.KIND, rewind.NAME, record)
    # The nodes look for sessions to adopt when they see a node that has stopped.
    node = {"name": "import", "clients": 0, "started_at": time.time(), "checkpoint": 0, "lease": 0}
    value = json.dumps(node | {"stopped": True}).encode()
    await target.put(target.streams.shared, members.KIND, target.node_id, value)
    return sessions


async def _copy_rows(rows: Iterator[tuple[int, Row]], copy: Callable[[int, Row], Awaitable[None]]) -> None:
    async def work() -> None:
        for row_id, row in rows:
            await copy(row_id, row)

    workers = [start_task(work()) for _ in range(CONCURRENT_WRITES)]
    try:
        await asyncio.gather(*workers)
    finally:
        while running := [worker for worker in workers if worker.cancel()]:  # nats-py can swallow that
            await asyncio.wait(running, timeout=0.1)


def _retained_entries(store: StoreReader, target: Target) -> Iterator[bytes]:
    codec = Codec(lambda: 0.0, lambda: 0.0)  # the expiry is already a Unix time
    for _, row in store.rows(Table.RETAINED):
        target.counts["retained messages"] += 1
        yield codec.encode(store.message(row.values[0]))  # of any size, because a snapshot is cut into pages


def _in_unix_time(note: bytes, field: str, lead_ms: int) -> bytes:
    with suppress(ValueError, TypeError, KeyError):  # it has no such time, or a node deletes it as unreadable
        fields = json.loads(note)
        fields[field] += lead_ms / 1000
        return json.dumps(fields, separators=(",", ":")).encode()
    return note


async def _copy_notes(store: StoreReader, target: Target) -> None:
    """Copy the cable sessions, bans, removals, deleted streams and removed records. A node has no others."""
    others: Counter[str] = Counter()
    logs = {str(row_id): row.values[:2] for row_id, row in store.rows(Table.LOG)}

    async def copy(row_id: int, row: Row) -> None:
        owner, _, name = row.values[0].partition("/")
        if owner == CABLE_NOTES:
            value = b"%b 0 %b" % (
                target.node_id.encode(),
                _in_unix_time(row.blobs[0], "ended_at", store.lead_ms),
            )
            if await target.put_if_fits(
                target.streams.state, cable_sessions.KIND, name, value, "a cable session"
            ):
                target.counts["cable sessions"] += 1
        elif f"{owner}/" == BAN_NOTES:
            value = _in_unix_time(row.blobs[0], "expires_at", store.lead_ms)
            await target.put(target.streams.shared, bans.KIND, name, value)
            target.counts["bans"] += 1
        elif f"{owner}/" == REMOVAL_PREFIX:
            await target.put(target.streams.shared, REMOVAL_KIND, name, row.blobs[0])
        elif f"{owner}/" == DELETED_STREAMS_PREFIX:
            value = b"%d" % max(0, decode_entry(row.blobs[0]) + store.lead_ms)
            await target.put(target.streams.shared, deleted_streams.KIND, name, value)
        elif f"{owner}/" == REMOVED_NOTES:
            if name in logs:
                log_name, epoch = logs[name]
                what = f"the list of letters that were deleted from {quote(log_name)}"
                record_name = removed_name(epoch, log_name)
                await target.put_if_fits(target.streams.shared, REMOVED_KIND, record_name, row.blobs[0], what)
        elif owner not in UNNEEDED_NOTES:
            others[owner] += 1

    await _copy_rows(store.rows(Table.NOTE), copy)
    for owner, count in others.items():
        target.lose(f"the notes of {quote(owner)} ({count}): a cluster stores no notes")

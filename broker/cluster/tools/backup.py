"""`pybroker cluster backup`: save the streams without changing them.

JetStream's snapshots are quick and exact. But each covers one stream, so they are consistent only if nothing
writes between the first and the last. A running cluster is therefore saved by `live_copy.py`.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, BinaryIO

from broker.cluster.connection import Msg
from broker.cluster.errors import ClusterError, NoAnswer
from broker.cluster.streams import Stream
from broker.cluster.tools import archive
from broker.cluster.tools.live_copy import copy_streams
from broker.cluster.tools.maintenance import Maintenance, refusal
from broker.cluster.tools.progress import Progress, format_size
from broker.config import VERSION
from broker.config.cluster import Cluster

CHUNK_BYTES = 16 << 10  # servers up to 2.10 send at least 100 chunks a second, however slow the link is


async def back_up(settings: Cluster, folder: Path, progress: Progress) -> str:
    """Write a backup to *folder*, and return a summary. Raise ClusterError."""
    async with Maintenance(settings, progress).connect() as cluster:
        await cluster.streams.check_finished()
        is_running = await cluster.find_running_node() is not None
        names = [(await cluster.describe(stream))["config"]["name"] for stream in cluster.streams.all]
        with archive.translate_file_errors(folder):
            with archive.begin_backup(folder, names):
                snapshots = await (copy_streams if is_running else _take_snapshots)(cluster, folder)
            version = archive.RECORDS_FORMAT if is_running else archive.SNAPSHOTS_FORMAT
            created = f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S} UTC"
            server = ".".join(map(str, cluster.nats.server_version))
            archive.finish_backup(
                folder, archive.Manifest(version, settings.prefix, created, VERSION, server, snapshots)
            )
    return f"{format_size(sum(each.size for each in snapshots.values()))} written to {folder}"


def contents(description: dict[str, Any]) -> tuple[int, int]:
    """Return the numbers that any write to a stream changes."""
    return description["state"]["last_seq"], description["state"]["messages"]


async def _take_snapshots(cluster: Maintenance, folder: Path) -> dict[str, archive.Snapshot]:
    streams = cluster.streams.all
    before = [contents(await cluster.describe(stream)) for stream in streams]
    snapshots = {stream.name: await _save(cluster, stream, folder) for stream in streams}
    if before != [contents(await cluster.describe(stream)) for stream in streams]:
        raise ClusterError("the streams changed during the backup, because a node has started; try again")
    return snapshots


async def _save(cluster: Maintenance, stream: Stream, folder: Path) -> archive.Snapshot:
    cluster.progress.begin(f"saving {stream.name}")
    chunks: asyncio.Queue[Msg] = asyncio.Queue()  # the server limits the chunks that are not acknowledged
    cluster.on_message = chunks.put_nowait
    body = {"deliver_subject": cluster.address(cluster.id), "no_consumers": True, "chunk_size": CHUNK_BYTES}
    subject = f"$JS.API.STREAM.SNAPSHOT.{stream.name}"
    try:
        # A repeated request could start a second transfer.
        reply = await cluster.nats.request(subject, json.dumps(body).encode(), cluster.settings.join_timeout)
        answer = json.loads(reply)
        if "error" in answer:
            raise refusal("save", stream, answer["error"])
        with archive.create_file(archive.snapshot_path(folder, stream.name)) as file:
            digest = await _receive(cluster, chunks, file)
            archive.sync_file(file)
            return archive.Snapshot(answer["config"], answer["state"], file.tell(), digest)
    except NoAnswer as error:
        raise ClusterError(
            f"cannot save NATS stream {stream.name}: {error}; try again, and check that the NATS user may "
            "publish to $JS.SNAPSHOT.>"
        ) from None


async def _receive(cluster: Maintenance, chunks: asyncio.Queue[Msg], file: BinaryIO) -> str:
    """Write the chunks to *file*, and return its digest. Raise NoAnswer if any are missing."""
    digest = hashlib.sha256()
    count = 0
    while True:
        try:
            async with asyncio.timeout(cluster.settings.join_timeout):
                chunk = await chunks.get()
        except TimeoutError:
            raise NoAnswer("the server has stopped sending") from None
        if not chunk.data:
            headers = chunk.headers or {}
            if headers.get("Status", "204") != "204" or not file.tell():
                raise NoAnswer(f"the server has ended the transfer: {headers.get('Description', 'no data')}")
            return digest.hexdigest()
        count += 1
        if chunk.reply:  # the last chunk may have none
            if not chunk.reply.endswith(f".{count}"):
                raise NoAnswer("a part of the transfer was lost")
            await cluster.nats.send(chunk.reply, b"")
        file.write(chunk.data)
        digest.update(chunk.data)
        cluster.progress.advance(len(chunk.data))

"""`pybroker cluster restore`: create the streams from a backup."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from broker.cluster import rewind
from broker.cluster.connection import RETRY_SECONDS
from broker.cluster.errors import ClusterError, NoAnswer, NoResponders
from broker.cluster.records import Records
from broker.cluster.streams import Stream
from broker.cluster.tools import archive
from broker.cluster.tools.backup import contents
from broker.cluster.tools.filling import Filling
from broker.cluster.tools.live_copy import restore_streams
from broker.cluster.tools.maintenance import Maintenance, refusal
from broker.cluster.tools.progress import Progress, format_size
from broker.cluster.tools.resize import MAX_LOG_FILL
from broker.config.cluster import Cluster
from broker.runtime.timing import monotonic, sleep
from broker.store.rewind import Cause, new_rewind

CHUNK_BYTES = 128 << 10
UNPACK_BYTES_PER_SECOND = 1 << 20  # a server answers the last chunk only when it has opened the stream


async def restore(settings: Cluster, folder: Path, progress: Progress) -> str:
    """Restore the backup in *folder*, and return a summary. Raise ClusterError."""
    manifest = archive.read_backup(folder, progress)
    if manifest.prefix != settings.prefix:
        raise ClusterError(
            f'the backup needs cluster.prefix = "{manifest.prefix}", because a restore cannot change that'
        )
    async with Maintenance(settings, progress).connect() as cluster:
        streams = cluster.streams
        has_snapshots = manifest.format == archive.SNAPSHOTS_FORMAT
        is_older = cluster.nats.server_version[:2] < tuple(map(int, manifest.nats_server.split(".")))[:2]
        if has_snapshots and is_older:
            progress.say(
                f"warning: an older server may not read a backup of nats-server {manifest.nats_server}"
            )
        filling = Filling(cluster, "restore")
        await filling.clear()
        configs = {stream: _config(stream, manifest.streams[stream.name]) for stream in streams.all}
        configs[streams.shared] = filling.marked(streams.shared, configs[streams.shared])
        with archive.translate_file_errors(folder):
            fill = _restore_snapshots if has_snapshots else restore_streams
            await fill(cluster, folder, manifest, configs)
        record = rewind.encode_record(new_rewind(Cause.BACKUP, manifest.created), time.time())
        await Records(streams.shared).put(rewind.KIND, rewind.NAME, record)
        await filling.finish()
    summary = f"restored the backup of {manifest.created}"
    log_bytes = configs[streams.log]["max_bytes"]
    if log_bytes != settings.log_bytes:
        summary += (
            f"\nthe log has kept its size of {format_size(log_bytes)}; "
            "run `pybroker cluster resize` to make it cluster.log_bytes"
        )
    return summary


def _config(stream: Stream, snapshot: archive.Snapshot) -> dict[str, Any]:
    """Keep the settings of the release that wrote the data, except for those that the operator chooses."""
    config = {key: snapshot.config.get(key) for key in stream.config}
    config["max_consumers"] = -1  # a NATS cluster does not add this default, and would then refuse updates
    config["num_replicas"] = stream.config["num_replicas"]
    max_bytes = stream.config["max_bytes"]
    if max_bytes > snapshot.config["max_bytes"] or snapshot.state["bytes"] <= MAX_LOG_FILL * max_bytes:
        config["max_bytes"] = max_bytes
    return config


async def _restore_snapshots(
    cluster: Maintenance, folder: Path, manifest: archive.Manifest, configs: Mapping[Stream, dict[str, Any]]
) -> None:
    streams = cluster.streams
    for stream in (streams.shared, streams.state, streams.logs, streams.log):
        snapshot = manifest.streams[stream.name]
        cluster.progress.begin(f"restoring {stream.name}", snapshot.size)
        if stream is streams.log:
            await cluster.manage("delete", stream, {})
        await _send(cluster, stream, configs[stream], archive.snapshot_path(folder, stream.name), snapshot)
    for stream in streams.all:
        if contents(await cluster.describe(stream)) != contents(manifest.streams[stream.name]._asdict()):
            raise ClusterError(f"NATS stream {stream.name} differs from its backup; try again")


async def _send(
    cluster: Maintenance, stream: Stream, config: dict[str, Any], path: Path, snapshot: archive.Snapshot
) -> None:
    timeout = cluster.settings.join_timeout

    async def request(subject: str, data: bytes, seconds: float) -> Any:
        try:
            answer = json.loads(await _request_when_heard(cluster, subject, data, seconds) or b"{}")
        except NoAnswer as error:
            raise ClusterError(f"cannot restore NATS stream {stream.name}: {error}") from None
        if "invalid tar header" in answer.get("error", {}).get("description", ""):
            raise ClusterError(
                "this nats-server cannot read the backup; use the version that made it, or a newer one"
            )
        if "error" in answer:
            raise refusal("restore", stream, answer["error"])
        return answer

    body = json.dumps({"config": config, "state": snapshot.state}).encode()
    subject = (await request(f"$JS.API.STREAM.RESTORE.{stream.name}", body, timeout))["deliver_subject"]
    with path.open("rb") as file:
        while chunk := file.read(min(CHUNK_BYTES, cluster.nats.max_bytes)):
            await request(subject, chunk, timeout)
            cluster.progress.advance(len(chunk))
    await request(subject, b"", timeout + snapshot.state["bytes"] / UNPACK_BYTES_PER_SECOND)


async def _request_when_heard(cluster: Maintenance, subject: str, data: bytes, seconds: float) -> bytes:
    """Repeat a request for up to `join_timeout` while no server receives it.

    In a NATS cluster, the answer that names the subject for the chunks can overtake the subscription to it.
    """
    deadline = monotonic() + cluster.settings.join_timeout
    while True:
        try:
            return await cluster.nats.request(subject, data, seconds)
        except NoResponders:
            if monotonic() > deadline:
                raise
        await sleep(RETRY_SECONDS)

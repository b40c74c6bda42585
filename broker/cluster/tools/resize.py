"""`pybroker cluster resize`: give the streams the replicas and the log size of the settings."""

from __future__ import annotations

from broker.cluster.entries import INDEX_BITS
from broker.cluster.errors import ClusterError
from broker.cluster.records import Records
from broker.cluster.sessions.format import RECORD_KIND, Head
from broker.cluster.snapshot import Snapshots, read_retained, replace_retained
from broker.cluster.tools.maintenance import Maintenance
from broker.cluster.tools.progress import Progress, format_size
from broker.config.cluster import Cluster

MAX_LOG_FILL = 1 / 2  # leaves room for the messages that arrive before the sessions are adopted
RECORD_OVERHEAD_BYTES = 160  # in NATS, with the subject and the headers


async def resize(settings: Cluster, progress: Progress) -> str:
    """Update the streams that differ from *settings*, and return a summary. Raise ClusterError."""
    async with Maintenance(settings, progress).connect() as cluster:
        streams = cluster.streams
        await streams.check_finished()
        await cluster.require_stopped_nodes()
        configs = {stream: (await cluster.describe(stream))["config"] for stream in streams.all}
        if streams.replicas > 1 and not await streams.is_clustered():  # 2.10 would never finish the update
            raise ClusterError(
                f"NATS at {cluster.nats.url} is a single server; set cluster.replicas to 1, "
                "or restore a backup on a NATS cluster"
            )
        if settings.log_bytes < configs[streams.log]["max_bytes"]:
            await _make_room(cluster)
        for stream, config in configs.items():
            wanted = config | {key: stream.config[key] for key in ("num_replicas", "max_bytes")}
            if wanted != config:
                progress.begin(f"changing {stream.name}")
                await cluster.manage("update", stream, wanted)
            await cluster.wait_for_replicas(stream)
    size = format_size(settings.log_bytes)
    return f"the streams have cluster.replicas = {streams.replicas} and a log of {size}"


async def _make_room(cluster: Maintenance) -> None:
    """Purge the part of the log that nothing needs. JetStream would discard the oldest records regardless."""
    log = cluster.streams.log
    room = MAX_LOG_FILL * cluster.settings.log_bytes
    bounds = await log.bounds()
    if bounds.size <= room:
        return
    first = min(await first_unsaved_sequence(cluster), bounds.last + 1)
    cluster.progress.begin("measuring the messages that sessions still need")
    size = 0
    async for stored in log.read(log.subjects, first, bounds.last):
        size += len(stored.data) + RECORD_OVERHEAD_BYTES
        cluster.progress.advance(len(stored.data))
    if size > room:
        raise ClusterError(
            f"the sessions of former nodes still need {format_size(size)} of the log, so cluster.log_bytes "
            "must be at least twice that; otherwise run the nodes with the old settings until they have "
            "adopted these sessions, and stop them all at once"
        )
    snapshot, _ = await Snapshots(cluster.streams).read_head()
    if 0 <= snapshot.sequence < first - 1:  # release 0.2.0 has no snapshot, and retains nothing in the log
        cluster.progress.begin("saving the retained messages")
        await replace_retained(cluster.streams, (await read_retained(cluster.streams)).values())
    if await log.bounds() != bounds:
        raise ClusterError("the log has changed meanwhile; stop all nodes, and try again")
    await log.trim(first)


async def first_unsaved_sequence(cluster: Maintenance) -> int:
    """Return the sequence from which the next owners of the sessions will replay the log."""
    checkpoints = {
        node_id: fields["checkpoint"] for node_id, (_, fields) in (await cluster.read_nodes()).items()
    }
    oldest = min(checkpoints.values(), default=0)
    cluster.progress.begin("reading the sessions")
    async for record in Records(cluster.streams.state).scan(RECORD_KIND):
        cluster.progress.advance(len(record.value))
        try:
            head = Head.decode(record.value)
        except ValueError:
            continue  # no node can load it either
        if head.version:
            oldest = min(
                oldest, head.seen if head.loading else max(head.seen, checkpoints.get(head.owner, 0))
            )
    return int(oldest + 1) >> INDEX_BITS

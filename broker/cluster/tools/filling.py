"""Keeps the nodes away from streams that an import or a restore is filling.

A *marked* stream has a second subject, which names the command. No node starts while `LOG` or `SHARED` is
marked, not even one of release 0.2.0, to which the stream is configured differently. One of the two is
marked from the first change to the last:

1. `clear` marks `LOG` and deletes the other streams.
2. The command creates a marked `SHARED`, replaces `LOG`, and fills all streams.
3. `finish` removes the mark.

Marked streams hold nothing but a partial copy, so a repeated command begins again at step 1.
"""

from __future__ import annotations

from typing import Any

from broker.cluster import device_history, members, rewind, runs, snapshot
from broker.cluster.cable import gaps
from broker.cluster.connection import Stored
from broker.cluster.errors import ClusterError, NoAnswer, NoResponders
from broker.cluster.records import HEADER
from broker.cluster.streams import UNFINISHED, Mark, Stream
from broker.cluster.tools.maintenance import Maintenance
from broker.runtime.timing import sleep

# These records exist without any client, or only describe former ones.
BOOKKEEPING_KINDS = (device_history.KIND, gaps.KIND, members.KIND, rewind.KIND, runs.KIND, snapshot.KIND)
PROBES = 3
STALL_SECONDS = 6.0  # after this, a server has given up a transfer that was interrupted


class Filling:
    def __init__(self, cluster: Maintenance, command: str) -> None:
        self._cluster = cluster
        self._streams = cluster.streams
        self._command = command

    def marked(self, stream: Stream, config: dict[str, Any]) -> dict[str, Any]:
        """Return *config* with this command's mark."""
        cluster = self._cluster
        mark = f"{cluster.settings.prefix}.{UNFINISHED}.{self._command}.{cluster.id}.{stream.name}"
        return config | {"subjects": [stream.subjects, mark]}

    async def check_replaceable(self) -> list[Stream]:
        """Return the streams that may be deleted. Raise ClusterError if they are in use or hold data.

        A starting server may deny that a stream exists, so one that was not examined is never deleted.
        """
        if mark := await self._streams.find_mark():
            await self._check_ended(mark)
            return list(self._streams.all)
        existing = [stream for stream in self._streams.all if await stream.describe() is not None]
        await self._cluster.require_stopped_nodes()
        if await self._has_data(existing):
            names = ", ".join(stream.name for stream in self._streams.all)
            raise ClusterError(
                f"NATS at {self._cluster.nats.url} already has a cluster with data; use another NATS "
                f"account or other servers for the {self._command}, or delete the streams {names}"
            )
        return existing

    async def _check_ended(self, mark: Mark) -> None:
        """A running command does not answer, but NATS tells whether it is subscribed."""
        for _ in range(PROBES):
            try:
                await self._cluster.nats.request(self._cluster.address(mark.process_id), b"", 1)
            except NoResponders:
                return
            except NoAnswer:
                continue
        raise ClusterError(
            f"another `pybroker cluster {mark.command}` is still connected to NATS; wait until it has ended"
        )

    async def _has_data(self, existing: list[Stream]) -> bool:
        streams = self._streams
        for stream in existing:
            if stream is not streams.log:
                async for stored in stream.read(stream.subjects):
                    if stream is streams.logs or _is_data(stored):
                        return True
        if streams.log not in existing or not (await streams.log.bounds()).size:
            return False
        # Without sessions, only the retained messages in the log matter.
        return streams.state not in existing or bool(await snapshot.read_retained(streams))

    async def clear(self) -> None:
        cluster = self._cluster
        log = self._streams.log
        replaceable = await self.check_replaceable()
        mark = await self._streams.find_mark()
        if mark is not None and mark.command == "restore":
            cluster.progress.say("waiting for NATS to give up the interrupted restore")
            await sleep(STALL_SECONDS)
        if log in replaceable and (description := await log.describe()):
            await cluster.manage("update", log, self.marked(log, description["config"]))
        else:
            if log in replaceable:  # a NATS cluster keeps the name of a stream whose restore has failed
                await cluster.manage("delete", log, {})
            await cluster.manage("create", log, self.marked(log, log.config))
        for stream in replaceable:
            if stream is not log:
                await cluster.manage("delete", stream, {})

    async def finish(self) -> None:
        cluster = self._cluster
        shared = self._streams.shared
        for stream in self._streams.all:
            await cluster.wait_for_replicas(stream)
        if await self._streams.find_mark() != (self._command, cluster.id):
            raise ClusterError("another command has changed the streams meanwhile; run this one again")
        config = (await cluster.describe(shared))["config"]
        await cluster.manage("update", shared, config | {"subjects": [shared.subjects]})


def _is_data(stored: Stored) -> bool:
    _, _, kind, *rest = stored.subject.split(".")
    if len(rest) > 1:  # a page or a payload
        return True
    is_tombstone = len(stored.data) == HEADER.size + HEADER.unpack_from(stored.data)[2]
    return kind not in BOOKKEEPING_KINDS and not is_tombstone

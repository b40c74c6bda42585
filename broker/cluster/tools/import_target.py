"""Where an import writes. It runs first against a `Target`, which only counts, and then against NATS."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from broker.cluster.records import Records
from broker.cluster.snapshot import replace_retained
from broker.cluster.streams import Stream
from broker.cluster.tools.maintenance import Maintenance
from broker.cluster.tools.resize import RECORD_OVERHEAD_BYTES
from broker.runtime.timing import sleep

MAX_LISTED_LOSSES = 20


class Target:
    """Counts what would be written, and what cannot be."""

    def __init__(self, cluster: Maintenance) -> None:
        self.streams = cluster.streams
        self.node_id = cluster.id  # owns the sessions until the nodes adopt them
        self.max_bytes = cluster.nats.max_bytes
        self.size = 0
        self.counts: Counter[str] = Counter()  # by the name of each kind of thing
        self.losses: list[str] = []  # the first ones
        self.loss_count = 0
        self._progress = cluster.progress

    def lose(self, what: str) -> None:
        self.loss_count += 1
        if len(self.losses) < MAX_LISTED_LOSSES:
            self.losses.append(what)

    def fits(self, size: int, maximum: int, what: str) -> bool:
        """Return False, and note the loss of *what*, if it is too large."""
        if size > maximum:
            self.lose(f"{what}: {size} bytes, but max_payload of NATS allows {maximum}")
        return size <= maximum

    def _count(self, size: int) -> None:
        self.size += size + RECORD_OVERHEAD_BYTES
        self._progress.advance(size + RECORD_OVERHEAD_BYTES)

    async def append(self, stream: Stream, subject: str, data: bytes, expect: int | None = None) -> int:
        self._count(len(data))
        await sleep(0)  # NATS closes a connection that does not answer its pings
        return 0

    async def put(self, stream: Stream, kind: str, name: str, value: bytes) -> None:
        self._count(len(name) + len(value))
        await sleep(0)

    async def put_if_fits(self, stream: Stream, kind: str, name: str, value: bytes, what: str) -> bool:
        fits = self.fits(len(value), Records(stream).max_value_bytes(name), what)
        if fits:
            await self.put(stream, kind, name, value)
        return fits

    async def retain(self, entries: Iterable[bytes]) -> None:
        """Store the retained messages, given as results of `Codec.encode`."""
        for entry in entries:
            self._count(len(entry))
            await sleep(0)


class NatsTarget(Target):
    async def append(self, stream: Stream, subject: str, data: bytes, expect: int | None = None) -> int:
        self._count(len(data))
        return await stream.append(subject, data, expect)

    async def put(self, stream: Stream, kind: str, name: str, value: bytes) -> None:
        self._count(len(name) + len(value))
        await Records(stream).put(kind, name, value)

    async def retain(self, entries: Iterable[bytes]) -> None:
        def counted() -> Iterator[bytes]:
            for entry in entries:
                self._count(len(entry))
                yield entry

        await replace_retained(self.streams, counted())

"""The entries of `broker.queues.storage.deleted_streams`, as shared records."""

from __future__ import annotations

from contextlib import suppress

from broker.cluster.errors import WriteConflict
from broker.cluster.records import SharedRecords
from broker.queues.storage.deleted_streams import decode_entry, entry_name

KIND = "deletedstreams"


async def read_lost_ms(shared: SharedRecords, topic_name: str) -> int:
    return decode_entry((await shared.get(KIND, entry_name(topic_name))).value)


async def add_deleted_stream(shared: SharedRecords, topic_name: str, last_ms: int) -> None:
    """Call this before the deletion, after which any node may define the stream again."""
    name = entry_name(topic_name)
    while last_ms > decode_entry((record := await shared.get(KIND, name)).value):
        with suppress(WriteConflict):
            await shared.put(KIND, name, b"%d" % last_ms, record.sequence)
            return

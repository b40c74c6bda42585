"""Stores the older changes of a session, which do not fit its head.

Pages are never overwritten. Each owner writes a series of its own, so a former owner cannot damage a record.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import chain

from broker.cluster.node import Node
from broker.cluster.sessions.format import Head
from broker.cluster.streams import Stream, name_hash

MAX_TAIL_BYTES = 8 * 1024
MAX_PAGE_BYTES = 256 * 1024
CONCURRENT_PAGES = 16  # for each node and direction
CONCURRENT_LARGE_READS = 4  # NATS drops a client that takes 10 s to receive what is waiting for it
LARGE_PAGE_BYTES = 64 * 1024


class ChangeReader:
    """Reads encoded changes a page at a time, so that a save never holds a second copy of a backlog."""

    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces = pieces
        self._rest = memoryview(b"")

    def read(self, size: int) -> bytes:
        """Return *size* bytes, or fewer at the end."""
        parts = []
        while size > len(self._rest):
            parts.append(self._rest)
            size -= len(self._rest)
            piece = next(self._pieces, None)
            if piece is None:
                self._rest = memoryview(b"")
                return b"".join(parts)
            self._rest = memoryview(piece)
        parts.append(self._rest[:size])
        self._rest = self._rest[size:]
        return b"".join(parts)


async def write_changes(
    node: Node, head: Head, changes: Iterator[bytes], token: int, sequence: int, slots: asyncio.Semaphore
) -> None:
    """Add *changes* to the tail, or to pages if it would be long.

    *token* and *sequence* are those of the claim and of the stored head.
    """
    reader = ChangeReader(chain([head.tail], changes))
    head.tail = reader.read(MAX_TAIL_BYTES + 1)
    if len(head.tail) <= MAX_TAIL_BYTES:
        return
    series = next(reversed(head.pages), "0")
    if int(series) < token:
        series = str(sequence)
        head.pages[series] = 0
    size = min(MAX_PAGE_BYTES, node.nats.max_bytes)
    while head.tail:
        async with slots:
            page = head.tail[:size] + reader.read(max(0, size - len(head.tail)))
            subject = page_subject(node.streams.state, head, f"{series}.{head.pages[series]}")
            await node.streams.state.append(subject, page)
            head.paged_bytes += len(page)
            del page
        head.pages[series] += 1
        head.tail = head.tail[size:] or reader.read(1)


def has_large_pages(head: Head) -> bool:
    return head.paged_bytes > LARGE_PAGE_BYTES * sum(head.pages.values())


async def read_changes(node: Node, head: Head, slots: asyncio.Semaphore) -> bytes:
    """Return the pages and the tail. Raise LookupError if a page is missing."""

    async def read_page(name: str) -> bytes:
        async with slots:
            page = await node.streams.state.last(page_subject(node.streams.state, head, name))
        if page is None:
            raise LookupError("a page of the record is missing")
        return page.data

    names = [f"{series}.{index}" for series, count in head.pages.items() for index in range(count)]
    parts = []
    for start in range(0, len(names), CONCURRENT_PAGES):
        parts += await asyncio.gather(*map(read_page, names[start : start + CONCURRENT_PAGES]))
    return b"".join([*parts, head.tail])


async def delete_pages(node: Node, head: Head, before: int) -> None:
    """Delete the pages below a stream sequence, including any that a failed save has left."""
    await node.streams.state.purge(page_subject(node.streams.state, head, ">"), before)


def page_subject(stream: Stream, head: Head, name: str) -> str:
    return stream.subject(f"page.{name_hash(head.client_id)}.{name}")

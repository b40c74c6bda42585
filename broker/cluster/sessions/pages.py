"""Stores the older changes of a session, which do not fit its head.

Pages are never overwritten. Each owner writes a series of its own, so a former owner cannot damage a record.
"""

from __future__ import annotations

import asyncio

from broker.cluster.node import Node
from broker.cluster.sessions.format import Head
from broker.cluster.streams import name_hash

MAX_TAIL_BYTES = 8 * 1024
MAX_PAGE_BYTES = 256 * 1024
CONCURRENT_READS = 16


async def write_pages(node: Node, head: Head, token: int, sequence: int) -> None:
    """Move a long tail into pages. *token* and *sequence* are those of the claim and of the stored head."""
    tail = head.tail
    if len(tail) <= MAX_TAIL_BYTES:
        return
    series = next(reversed(head.pages), "0")
    if int(series) < token:
        series = str(sequence)
        head.pages[series] = 0
    size = min(MAX_PAGE_BYTES, node.nats.max_bytes)
    for start in range(0, len(tail), size):
        subject = _subject(node, head, f"{series}.{head.pages[series]}")
        await node.streams.state.append(subject, tail[start : start + size])
        head.pages[series] += 1
    head.paged_bytes += len(tail)
    head.tail = b""


async def read_changes(node: Node, head: Head) -> bytes:
    """Return the pages and the tail. Raise LookupError if a page is missing."""
    names = [f"{series}.{index}" for series, count in head.pages.items() for index in range(count)]
    parts = []
    for start in range(0, len(names), CONCURRENT_READS):
        subjects = [_subject(node, head, name) for name in names[start : start + CONCURRENT_READS]]
        for page in await asyncio.gather(*map(node.streams.state.last, subjects)):
            if page is None:
                raise LookupError("a page of the record is missing")
            parts.append(page.data)
    return b"".join([*parts, head.tail])


async def delete_pages(node: Node, head: Head, before: int) -> None:
    """Delete the pages below a stream sequence, including any that a failed save has left."""
    await node.streams.state.purge(_subject(node, head, ">"), before)


def _subject(node: Node, head: Head, name: str) -> str:
    return node.streams.state.subject(f"page.{name_hash(head.client_id)}.{name}")

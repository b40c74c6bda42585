"""Stores the older changes of a session, which do not fit its head.

Pages are never overwritten. Each owner writes a series of its own, so a former owner cannot damage a record.
A page that is not full ends with a whole change, so reading can continue there after a missing page.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice

from broker.cluster.node import Node
from broker.cluster.sessions.format import Change, Head, whole_changes
from broker.cluster.streams import Stream, name_hash

MAX_TAIL_BYTES = 8 * 1024
MAX_PAGE_BYTES = 256 * 1024
CONCURRENT_PAGES = 16  # for each node and direction
CONCURRENT_LARGE_READS = 4  # NATS drops a client that takes 10 s to receive what is waiting for it
LARGE_PAGE_BYTES = 64 * 1024
IMPORTED_SERIES = "0"  # below the token of any claim, so the first owner begins a series of its own


def _page_bytes(node: Node) -> int:
    return min(MAX_PAGE_BYTES, node.nats.max_bytes)


def _cut_pages(changes: Iterable[Change], size: int) -> Iterator[list[memoryview]]:
    """Yield the pieces of each page. Only a change that needs more than a page is divided."""
    page: list[memoryview] = []
    room = size
    for change in changes:
        if page and sum(map(len, change)) >= room:
            yield page
            page = []
            room = size
        for data in change:
            piece = memoryview(data)
            while len(piece) >= room:
                yield [*page, piece[:room]]
                piece = piece[room:]
                page = []
                room = size
            if piece:
                page.append(piece)
                room -= len(piece)
    if page:
        yield page


async def write_changes(
    node: Node,
    head: Head,
    changes: Iterator[Change],
    token: int,
    sequence: int,
    slots: asyncio.Semaphore,
    begin_tail: Callable[[int], bytes],
) -> None:
    """Add *changes* to the tail, or move both to pages if it would be long.

    *token* and *sequence* are those of the claim and of the stored head. *begin_tail* returns the tail that
    follows new pages, within a given size. Pages are encoded one by one, so a save never copies a backlog.
    """
    first_changes: list[Change] = [(head.tail,)]
    tail_bytes = len(head.tail)
    while tail_bytes <= MAX_TAIL_BYTES and (change := next(changes, None)):
        first_changes.append(change)
        tail_bytes += sum(map(len, change))
    if tail_bytes <= MAX_TAIL_BYTES:
        head.tail = b"".join(chain.from_iterable(first_changes))
        return
    series = next(reversed(head.pages), IMPORTED_SERIES)
    if int(series) < token:
        series = str(sequence)
        head.pages[series] = 0
    pages = _cut_pages(chain(first_changes, changes), _page_bytes(node))
    while True:
        async with slots:
            page = b"".join(next(pages, ()))
            if not page:
                break
            subject = page_subject(node.streams.state, head, f"{series}.{head.pages[series]}")
            await node.streams.state.append(subject, page)
            head.paged_bytes += len(page)
            del page
        head.pages[series] += 1
    head.tail = begin_tail(MAX_TAIL_BYTES // 2)


def has_large_pages(head: Head) -> bool:
    return head.paged_bytes > LARGE_PAGE_BYTES * sum(head.pages.values())


async def read_changes(node: Node, head: Head, slots: asyncio.Semaphore) -> list[bytes]:
    """Return the changes of the pages and the tail. Missing pages divide them into several fragments."""

    async def read_page(name: str) -> bytes | None:
        async with slots:
            page = await node.streams.state.last(page_subject(node.streams.state, head, name))
        return None if page is None else page.data

    names = [f"{series}.{index}" for series, count in head.pages.items() for index in range(count)]
    pages: list[bytes | None] = []
    for start in range(0, len(names), CONCURRENT_PAGES):
        pages += await asyncio.gather(*map(read_page, names[start : start + CONCURRENT_PAGES]))
    return _join_pages(head, pages, _page_bytes(node))


def _join_pages(head: Head, pages: list[bytes | None], size: int) -> list[bytes]:
    """Continue after a gap only where a change must begin. A search could take a payload for changes."""
    missing_bytes = head.paged_bytes - sum(len(page) for page in pages if page is not None)
    remaining = iter(pages)
    fragments: list[bytes] = []
    parts: list[bytes] = []
    is_readable = True
    for series, count in head.pages.items():
        for page in islice(remaining, count):
            if page is None:
                fragments.append(whole_changes(b"".join(parts)))
                parts = []
                is_readable = missing_bytes < size
            elif is_readable:
                parts.append(page)
            else:
                is_readable = len(page) < size
        is_readable |= series != IMPORTED_SERIES  # an older import may have left half a change in the tail
    return [*fragments, b"".join([*parts, head.tail]) if is_readable else b""]


async def delete_pages(node: Node, head: Head, before: int) -> None:
    """Delete the pages below a stream sequence, including any that a failed save has left."""
    await node.streams.state.purge(page_subject(node.streams.state, head, ">"), before)


def page_subject(stream: Stream, head: Head, name: str) -> str:
    return stream.subject(f"page.{name_hash(head.client_id)}.{name}")

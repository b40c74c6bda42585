"""The stored form of a *spill*: the end of a long backlog, which waits in NATS instead of in memory.

A spill is a series of entries, each `ENTRY` and a delivery. The newest are in the session's head. The others
are in *bundles*, each of whole entries and cut into pages. As with the pages of changes, each owner writes a
series of its own, and only a head makes them part of the session. That head also says how far they are read.
"""

from __future__ import annotations

import secrets
from base64 import b64decode, b64encode
from collections.abc import Iterator
from struct import Struct
from typing import Any, NamedTuple

from broker.cluster.sessions.format import decode_delivery, encode_delivery
from broker.cluster.streams import Stream, name_hash
from broker.session.delivery import Delivery
from broker.store.budget import ByteBudget

ENTRY = Struct(">II")  # the delivery's cost and its size
PAGE = Struct(">HH")  # the page's index in its bundle, and the number of pages in that
MAX_HEAD_BYTES = 4096
MIN_SHARED_BYTES = 512  # smaller payloads are copied
SHARED_PART_BYTES = 128  # the objects around a shared payload


def spill_subject(stream: Stream, client_id: str, name: str) -> str:
    return stream.subject(f"spill.{name_hash(client_id)}.{name}")


def decode_entries(data: bytes, clock_offset: float) -> Iterator[tuple[Delivery, int]]:
    """Yield each delivery with its cost."""
    end = 0
    while end < len(data):
        cost, size = ENTRY.unpack_from(data, end)
        start = end + ENTRY.size
        end = start + size
        yield decode_delivery(data[start:end], None, clock_offset), cost


class Bundle:
    """Entries that are not stored yet. They share their payloads with the bundles of other spills."""

    __slots__ = ("_memory", "_parts", "size")

    def __init__(self, memory: ByteBudget) -> None:
        self._memory = memory
        self._parts: list[bytearray | bytes] = []
        self.size = 0

    def add_copy(self, data: bytes) -> None:
        if not (self._parts and isinstance(self._parts[-1], bytearray)):
            self._parts.append(bytearray())
        self._parts[-1] += data
        self.size += len(data)
        self._memory.reserve(len(data))

    def add_payload(self, payload: bytes) -> None:
        if len(payload) < MIN_SHARED_BYTES:
            self.add_copy(payload)
            return
        self._parts.append(payload)
        self.size += len(payload)
        self._memory.reserve(SHARED_PART_BYTES + len(payload) - self._memory.share(payload, len(payload)))

    def read(self, start: int, size: int) -> bytes:
        views = []
        for part in self._parts:
            if start + size > 0 and start < len(part):
                views.append(memoryview(part)[max(0, start) : start + size])
            start -= len(part)
        return b"".join(views)

    def release(self) -> None:
        """Stop counting the memory. A save that is under way can still read the entries."""
        for part in self._parts:
            extra = 0 if isinstance(part, bytearray) else SHARED_PART_BYTES - self._memory.unshare(part)
            self._memory.release(len(part) + extra)


class Page(NamedTuple):
    """A part of a bundle, which is copied only when it is needed."""

    bundle: Bundle
    number: int
    total: int  # of pages in the bundle
    size: int

    def encode(self) -> bytes:
        return PAGE.pack(self.number, self.total) + self.bundle.read(self.number * self.size, self.size)


class Spill:
    """*memory* counts the entries that are in no stored page. *stored* is an earlier result of `describe`."""

    def __init__(self, page_bytes: int, memory: ByteBudget, stored: dict[str, Any] | None = None) -> None:
        self._page_bytes = page_bytes - PAGE.size
        self._memory = memory
        self._own_series = secrets.token_hex(6)
        self._next_page = 0
        # The numbers of the unread pages in each series, oldest first.
        self._series = {name: range(*ends) for name, ends in stored["series"].items()} if stored else {}
        self._newest = Bundle(memory)
        if stored:
            self._newest.add_copy(b64decode(stored["newest"]))
        self.unwritten: dict[str, Page] = {}  # by name
        self.read_sequence = 0  # in the stream, of the last page that was read since the latest save

    @property
    def is_empty(self) -> bool:
        return not (self._series or self._newest.size)

    def add(self, delivery: Delivery, cost: int, clock_offset: float, has_delivery_hook: bool) -> None:
        message = delivery.message
        header = encode_delivery(delivery, message, clock_offset, has_delivery_hook=has_delivery_hook)
        size = len(header) + len(message.payload)
        if self._newest.size + ENTRY.size + size > self._page_bytes:
            self.bundle()
        self._newest.add_copy(ENTRY.pack(cost, size) + header)
        self._newest.add_payload(message.payload)
        if self._newest.size > self._page_bytes:
            self.bundle()

    def bundle(self) -> None:
        """Move the newest entries into unwritten pages."""
        total = -(-self._newest.size // self._page_bytes)
        for number in range(total):
            page = Page(self._newest, number, total, self._page_bytes)
            self.unwritten[f"{self._own_series}.{self._next_page}"] = page
            unread = self._series.get(self._own_series)
            self._series[self._own_series] = range(
                unread.start if unread else self._next_page, self._next_page + 1
            )
            self._next_page += 1
        self._newest = Bundle(self._memory)

    def describe(self) -> dict[str, Any]:
        """Return the value for a head. The pages in `unwritten` must be stored before that head."""
        if self._newest.size > MAX_HEAD_BYTES:
            self.bundle()
        series = {name: (pages.start, pages.stop) for name, pages in self._series.items()}
        return {"series": series, "newest": b64encode(self._newest.read(0, MAX_HEAD_BYTES)).decode()}

    def forget_page(self, name: str) -> None:
        """Forget a page that is stored or read. The last page of a bundle frees its memory."""
        page = self.unwritten.pop(name, None)
        if page is not None and page.number == page.total - 1:
            page.bundle.release()

    def clear(self) -> None:
        """Free all memory."""
        self.bundle()
        for name in list(self.unwritten):
            self.forget_page(name)

    def first_pages(self, count: int) -> list[str]:
        """Return the names of up to *count* of the oldest pages, all of one series."""
        for series, pages in self._series.items():
            return [f"{series}.{number}" for number in pages[:count]]
        return []

    def drop_first_pages(self, count: int) -> None:
        for name in self.first_pages(count):
            self.forget_page(name)
        series = next(iter(self._series))
        self._series[series] = self._series[series][count:]
        if not self._series[series]:
            del self._series[series]

    def take_newest(self) -> bytes:
        """Remove and return the entries that are in no page."""
        newest, self._newest = self._newest, Bundle(self._memory)
        newest.release()
        return newest.read(0, newest.size)

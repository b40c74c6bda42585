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
from typing import Any

from broker.cluster.sessions.format import decode_delivery, encode_delivery
from broker.cluster.streams import Stream, name_hash
from broker.session.delivery import Delivery

ENTRY = Struct(">II")  # the delivery's cost and its size
PAGE = Struct(">HH")  # the page's index in its bundle, and the number of pages in that
MAX_HEAD_BYTES = 4096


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


class Spill:
    """*stored* is an earlier result of `describe`."""

    def __init__(self, page_bytes: int, stored: dict[str, Any] | None = None) -> None:
        self._page_bytes = page_bytes - PAGE.size
        self._own_series = secrets.token_hex(6)
        self._next_page = 0
        # The numbers of the unread pages in each series, oldest first.
        self._series = {name: range(*ends) for name, ends in stored["series"].items()} if stored else {}
        self._newest = bytearray(b64decode(stored["newest"]) if stored else b"")
        self.unwritten: dict[str, bytes] = {}  # pages by name
        self.memory_bytes = len(self._newest)  # with the unwritten pages
        self.reserved_bytes = 0  # the part of those that the budget knows of
        self.read_sequence = 0  # in the stream, of the last page that was read since the latest save

    @property
    def is_empty(self) -> bool:
        return not (self._series or self._newest)

    def add(self, delivery: Delivery, cost: int, clock_offset: float) -> None:
        message = delivery.message
        header = encode_delivery(delivery, message, clock_offset)
        size = len(header) + len(message.payload)
        if len(self._newest) + ENTRY.size + size > self._page_bytes:
            self.bundle()
        for part in (ENTRY.pack(cost, size), header, message.payload):
            self._newest += part
        self.memory_bytes += ENTRY.size + size
        if len(self._newest) > self._page_bytes:
            self.bundle()

    def bundle(self) -> None:
        """Move the newest entries into unwritten pages."""
        starts = range(0, len(self._newest), self._page_bytes)
        for index, start in enumerate(starts):
            page = PAGE.pack(index, len(starts)) + self._newest[start : start + self._page_bytes]
            self.unwritten[f"{self._own_series}.{self._next_page}"] = page
            self.memory_bytes += PAGE.size
            unread = self._series.get(self._own_series)
            self._series[self._own_series] = range(
                unread.start if unread else self._next_page, self._next_page + 1
            )
            self._next_page += 1
        self._newest = bytearray()

    def describe(self) -> dict[str, Any]:
        """Return the value for a head. The pages in `unwritten` must be stored before that head."""
        if len(self._newest) > MAX_HEAD_BYTES:
            self.bundle()
        series = {name: (pages.start, pages.stop) for name, pages in self._series.items()}
        return {"series": series, "newest": b64encode(self._newest).decode()}

    def forget_page(self, name: str) -> None:
        """Free the memory of a page that is stored or read."""
        self.memory_bytes -= len(self.unwritten.pop(name, b""))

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
        data = bytes(self._newest)
        self._newest = bytearray()
        self.memory_bytes -= len(data)
        return data

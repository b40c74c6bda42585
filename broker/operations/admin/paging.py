"""Pages through the broker's tables while they change.

The tables are dictionaries, and a sorted index would slow every connect and every retained message. So a
listing reads only the first few keys for its first page, and copies the others once if the caller goes on.
A cursor is a position in that copy. Values are looked up when their page is read, so they are current.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Iterable
from itertools import islice
from typing import TypeVar

from broker.operations.admin.openapi import INTEGER, STRING, array, nullable, record
from broker.operations.admin.routing import Field, Json
from broker.runtime.timing import sleep
from broker.transport.http11 import HttpError

T = TypeVar("T")

CURSOR_LIFETIME_SECONDS = 300
MAX_LISTINGS = 1024
MAX_COPIES = 16  # listings that hold all keys of a table
KEYS_PER_STEP = 500  # a search lets other work run after this many

PAGING = (
    Field("limit", "The most items to return.", 100, minimum=1, maximum=1000),
    Field("cursor", "The `next` value of the previous page.", ""),
)
DETAILS = Field("details", "Also search the other texts that the dashboard shows.", False, is_new=True)


def page_of(item: Json) -> Json:
    return record(items=array(item), next=nullable(STRING))


def counted_page_of(item: Json, end: Json) -> Json:
    """`total` is the length of the whole list. A deletion before `end` spares what is added later."""
    return record(**page_of(item)["properties"], total=INTEGER, end=end)


def contains(search: str, *texts: str | None) -> bool:
    """Return True if one of the texts contains *search*, ignoring case."""
    return not search or search.casefold() in "\0".join(filter(None, texts)).casefold()


class Listing:
    """The keys of one pass over a table."""

    def __init__(self, keys: Iterable[str], first_count: int) -> None:
        self.id = secrets.token_hex(8)
        self.keys = list(islice(keys, first_count))
        self.is_complete = len(self.keys) < first_count
        self.used_at = 0.0
        self._first_keys: frozenset[str] = frozenset()

    def complete(self, keys: Iterable[str]) -> None:
        self._first_keys = frozenset(self.keys)
        self.keys.extend(keys)
        self.is_complete = True

    def is_repeat(self, position: int) -> bool:
        return position >= len(self._first_keys) and self.keys[position] in self._first_keys


class Pager:
    """Keeps the unfinished listings."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._listings: dict[tuple[str, str], Listing] = {}  # by table and ID, least recently used first

    async def page(
        self,
        table: str,
        keys: Callable[[], Iterable[str]],
        select: Callable[[str], Iterable[T]],
        describe: Callable[[T], Json],
        limit: int,
        cursor: str,
    ) -> Json:
        """Return one page. *select* returns the entries of a key: none if it is gone or filtered out."""
        listing, position, skip = self._open(table, cursor) if cursor else (Listing(keys(), limit + 1), 0, 0)
        items: list[Json] = []
        while True:
            if position >= len(listing.keys) and not listing.is_complete:
                listing.complete(keys())
                if cursor:
                    self._keep(table, listing)  # it now counts as a copy
            if position >= len(listing.keys):
                return {"items": items, "next": None}
            entries = () if listing.is_repeat(position) else select(listing.keys[position])
            for index, entry in enumerate(islice(entries, skip, None), skip):
                if len(items) == limit:
                    self._keep(table, listing)
                    return {"items": items, "next": f"{listing.id}.{position}.{index}"}
                items.append(describe(entry))
            skip = 0
            position += 1
            if position % KEYS_PER_STEP == 0:
                await sleep(0)

    def needs_keys(self, table: str, cursor: str) -> bool:
        """Return False if the listing has copied all its keys, so that `page` will not ask for them."""
        return not (cursor and self._open(table, cursor)[0].is_complete)

    def _open(self, table: str, cursor: str) -> tuple[Listing, int, int]:
        parts = re.fullmatch(r"([0-9a-f]{16})\.([0-9]{1,9})\.([0-9]{1,9})", cursor)
        if parts is None:
            raise HttpError(400, "cursor must be the `next` value of the previous page")
        listing = self._listings.get((table, parts[1]))
        if listing is None:
            raise HttpError(410, "the cursor has expired; start again from the first page")
        return listing, int(parts[2]), int(parts[3])

    def _keep(self, table: str, listing: Listing) -> None:
        listings = self._listings
        listing.used_at = self._clock()
        listings.pop((table, listing.id), None)
        listings[table, listing.id] = listing
        if len(listings) > MAX_LISTINGS:
            del listings[next(iter(listings))]
        if listing.is_complete:
            copies = [key for key, each in listings.items() if each.is_complete]
            for key in copies[:-MAX_COPIES]:
                del listings[key]

    def sweep(self, now: float) -> None:
        for key, listing in tuple(self._listings.items()):
            if now - listing.used_at < CURSOR_LIFETIME_SECONDS:
                break
            del self._listings[key]

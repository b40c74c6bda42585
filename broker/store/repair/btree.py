"""Walks the b-tree of one SQLite table and records the parts that are damaged."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import NamedTuple

from broker.store.repair.cells import (
    INTERIOR_HEADER_BYTES,
    TABLE_INTERIOR,
    TABLE_LEAF,
    LeafRow,
    cell_offsets,
    check_space,
    header_offset,
    read_leaf,
    read_varint,
)
from broker.store.repair.pages import PAGE_NUMBER, BadPage, PageFile

BELOW_MIN_ROW_ID = -(1 << 63) - 1
MAX_ROW_ID = (1 << 63) - 1
MAX_DEPTH = 20  # SQLite has the same limit


class Subtree(NamedTuple):
    """A page that should lead to the rows with `low < id <= high`. The root has depth 0."""

    page: int
    low: int
    high: int
    depth: int


class Gap(NamedTuple):
    """A subtree from which some or all rows are missing."""

    page: int
    low: int
    high: int
    depth: int
    reason: str


class TableTree:
    """The reachable rows of one table. All trees of a file share *used_pages*, as a page has one owner."""

    def __init__(self, pages: PageFile, used_pages: set[int], root: int, column_count: int) -> None:
        self._pages = pages
        self._used_pages = used_pages
        self._root = root
        self._column_count = column_count
        self.gaps: list[Gap] = []
        self.depth = -1  # the same for all leaves; -1 until one is found

    def rows(self) -> Iterator[LeafRow]:
        """Yield the rows in ID order and fill `gaps`."""
        stack = [Subtree(self._root, BELOW_MIN_ROW_ID, MAX_ROW_ID, 0)]
        while stack:
            subtree = stack.pop()
            try:
                children = self._children(subtree)
            except (BadPage, IndexError, struct.error) as error:
                self.gaps.append(Gap(*subtree, str(error)))
                continue
            if children:
                stack += reversed(children)
                self._used_pages.add(subtree.page)
            else:
                yield from self._leaf_rows(subtree)

    def _leaf_rows(self, leaf: Subtree) -> list[LeafRow]:
        problems: list[str] = []
        rows = []
        for row in read_leaf(self._pages, leaf.page, self._used_pages, problems):
            if len(row.cells) == self._column_count:
                rows.append(row)
            else:
                problems.append(f"a row has {len(row.cells)} columns, expected {self._column_count}")
        # IDs out of range suggest a wrong pointer. Leave the page to its real parent or the later search.
        misplaced = [row.id for row in rows if not leaf.low < row.id <= leaf.high]
        if misplaced:
            problems.append(f"row ID {misplaced[0]} is out of order")
            leaf = leaf._replace(low=min(leaf.low, min(misplaced) - 1), high=max(leaf.high, *misplaced))
        if problems:
            self.gaps.append(Gap(*leaf, problems[-1]))
        if misplaced or (problems and not rows):
            return []
        self._used_pages.update({leaf.page}, *(row.overflow_pages for row in rows))
        self.depth = leaf.depth
        return rows

    def _children(self, subtree: Subtree) -> list[Subtree]:
        """Return the children of an interior page, or an empty list for a leaf."""
        number, low, high, depth = subtree
        if number in self._used_pages:
            raise BadPage("the page is used twice")
        page = self._pages.page(number)
        header_at = header_offset(number)
        if page[header_at] == TABLE_LEAF:
            return []
        if page[header_at] != TABLE_INTERIOR or depth == MAX_DEPTH:
            raise BadPage(f"unexpected page type 0x{page[header_at]:02x}")
        children = []
        cell_bytes = 0
        for offset in cell_offsets(page, header_at, INTERIOR_HEADER_BYTES):
            key, end = read_varint(page, offset + PAGE_NUMBER.size)
            if not low < key <= high:
                raise BadPage(f"row ID {key} is out of order")
            children.append(Subtree(PAGE_NUMBER.unpack_from(page, offset)[0], low, key, depth + 1))
            low = key
            cell_bytes += end - offset
        check_space(page, header_at, cell_bytes, self._pages.usable_size)
        (rightmost,) = PAGE_NUMBER.unpack_from(page, header_at + 8)
        return [*children, Subtree(rightmost, low, high, depth + 1)]

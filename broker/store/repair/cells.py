"""Decodes the cells of one SQLite b-tree page. A damaged cell does not affect the others."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Any, NamedTuple

from broker.store.repair.pages import FILE_HEADER_BYTES, PAGE_NUMBER, BadPage, PageFile

# The first byte of a page header.
INDEX_INTERIOR = 0x02
TABLE_INTERIOR = 0x05
INDEX_LEAF = 0x0A
TABLE_LEAF = 0x0D

LEAF_HEADER_BYTES = 8
INTERIOR_HEADER_BYTES = 12
MIN_CELL_BYTES = 4

# Serial types, which describe the values in a record.
INTEGER_SIZES = {1: 1, 2: 2, 3: 3, 4: 4, 5: 6, 6: 8}
CONSTANT_VALUES = {0: None, 8: 0, 9: 1}
FLOAT_TYPE = 7
FIRST_STRING_TYPE = 12  # from here on, even types are BLOBs and odd types are texts


class LeafRow(NamedTuple):
    """A row as found on a leaf page. Its ID is 0 on an index page."""

    id: int
    cells: list[Any]
    overflow_pages: set[int]


def header_offset(number: int) -> int:
    """Return where the header of page *number* starts. On page 1 it follows the file header."""
    return FILE_HEADER_BYTES if number == 1 else 0


def cell_offsets(page: bytes, header_at: int, header_size: int) -> list[int]:
    """Return the page's cell pointers. An invalid one points past the page, so only that cell fails."""
    count = int.from_bytes(page[header_at + 3 : header_at + 5], "big")
    lowest = header_at + header_size + 2 * count
    if lowest > len(page):
        raise BadPage(f"{count} cells do not fit on a page")
    offsets = struct.unpack_from(f">{count}H", page, header_at + header_size)
    return [offset if lowest <= offset <= len(page) - MIN_CELL_BYTES else len(page) for offset in offsets]


def check_space(page: bytes, header_at: int, cell_bytes: int, usable_size: int) -> None:
    """Raise BadPage unless cells and free space add up to the page. This detects lost cells."""
    block, _, content_at, fragmented = struct.unpack_from(">3HB", page, header_at + 1)
    total = cell_bytes + (content_at or 65536) + fragmented
    while block:
        following, length = struct.unpack_from(">2H", page, block)
        if 0 < following <= block:
            raise BadPage("free blocks are out of order")
        total += length
        block = following
    if total != usable_size:
        raise BadPage(f"cells and free space add up to {total} bytes, expected {usable_size}")


def read_leaf(pages: PageFile, number: int, used_pages: set[int], problems: list[str]) -> Iterator[LeafRow]:
    """Yield the readable rows of a leaf page, and add any damage to *problems*.

    A row is rejected if it overflows onto one of *used_pages* or onto a page of another row.
    """
    page = pages.page(number)
    header_at = header_offset(number)
    is_index = page[header_at] == INDEX_LEAF
    max_local = (pages.usable_size - 12) * 64 // 255 - 23 if is_index else pages.usable_size - 35
    try:
        offsets = cell_offsets(page, header_at, LEAF_HEADER_BYTES)
    except BadPage as error:
        problems.append(str(error))
        return
    cell_bytes = 0
    claimed: set[int] = set()
    for offset in offsets:
        try:
            size, at = read_varint(page, offset)
            row_id, at = (0, at) if is_index else read_varint(page, at)
            data, overflow, local_size = _read_payload(pages, page[at:], size, max_local, used_pages, claimed)
            cells = decode_record(data)
        except (ValueError, IndexError, struct.error) as error:
            problems.append(str(error))
            continue
        claimed |= overflow
        cell_bytes += max(MIN_CELL_BYTES, at - offset + local_size)
        yield LeafRow(row_id, cells, overflow)
    try:
        check_space(page, header_at, cell_bytes, pages.usable_size)
    except (BadPage, struct.error) as error:
        problems.append(str(error))


def _read_payload(
    pages: PageFile, cell: bytes, size: int, max_local: int, *used_pages: set[int]
) -> tuple[bytes, set[int], int]:
    """Return a cell's payload, its overflow pages and the number of bytes it takes on the leaf."""
    if not 0 <= size <= pages.count * pages.size:
        raise BadPage(f"invalid row size {size}")
    if size <= max_local:
        return cell[:size], set(), size
    capacity = pages.usable_size - PAGE_NUMBER.size
    min_local = (pages.usable_size - 12) * 32 // 255 - 23
    local = min_local + (size - min_local) % capacity
    if local > max_local:
        local = min_local
    parts = [cell[:local]]
    overflow: set[int] = set()
    (number,) = PAGE_NUMBER.unpack_from(cell, local)
    for remaining in range(size - local, 0, -capacity):
        if any(number in used for used in (overflow, *used_pages)):
            raise BadPage(f"overflow page {number} is used twice")
        page = pages.page(number)
        overflow.add(number)
        parts.append(page[PAGE_NUMBER.size : PAGE_NUMBER.size + min(remaining, capacity)])
        (number,) = PAGE_NUMBER.unpack_from(page)
    if number:
        raise BadPage("the overflow chain is longer than its row")
    return b"".join(parts), overflow, local + PAGE_NUMBER.size


def decode_record(data: bytes) -> list[Any]:
    """Return the values of a row. Raise ValueError, IndexError or struct.error if it is damaged."""
    header_size, at = read_varint(data, 0)
    serial_types = []
    while at < header_size:
        serial_type, at = read_varint(data, at)
        serial_types.append(serial_type)
    if at != header_size:
        raise BadPage("truncated row header")
    values = []
    for serial_type in serial_types:
        value, at = _read_value(data, at, serial_type)
        values.append(value)
    if at != len(data):
        raise BadPage("the row's length does not match its header")
    return values


def _read_value(data: bytes, at: int, serial_type: int) -> tuple[Any, int]:
    if serial_type in CONSTANT_VALUES:
        return CONSTANT_VALUES[serial_type], at
    if serial_type in INTEGER_SIZES:
        end = at + INTEGER_SIZES[serial_type]
        return int.from_bytes(data[at:end], "big", signed=True), end
    if serial_type == FLOAT_TYPE:
        return struct.unpack(">d", data[at : at + 8])[0], at + 8
    if serial_type < FIRST_STRING_TYPE:
        raise BadPage(f"unknown serial type {serial_type}")
    end = at + (serial_type - FIRST_STRING_TYPE) // 2
    return data[at:end].decode() if serial_type % 2 else data[at:end], end


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return a signed integer of 1 to 9 bytes and the offset after it. Raise IndexError."""
    value = 0
    for index in range(at, at + 8):
        value = value << 7 | data[index] & 0x7F
        if data[index] < 0x80:
            return value, index + 1
    value = value << 8 | data[at + 8]
    return value - (1 << 64) if value >> 63 else value, at + 9

"""Parse JSON lines of any length into Arrow tables."""

from __future__ import annotations

import json

import pyarrow as pa
from pyarrow.json import ParseOptions, ReadOptions, read_json

# pyarrow 27 rejects a JSON document over 1,000,000 bytes, whatever its block_size option says.
MAX_ARROW_BYTES = 990_000


def parse_lines(block: bytes, schema: pa.Schema) -> pa.Table:
    """Return one row per line. Keys outside *schema* are ignored and missing keys are null.

    Blocks over MAX_ARROW_BYTES use the slower parser of the standard library.
    Raise ValueError or ArrowException if a line is not JSON or does not match *schema*.
    """
    if len(block) <= MAX_ARROW_BYTES:
        return read_json(
            pa.BufferReader(block),
            ReadOptions(use_threads=False, block_size=len(block) + 1),
            ParseOptions(explicit_schema=schema, unexpected_field_behavior="ignore"),
        )
    try:
        # Arrow would silently truncate a float in an integer column. No column accepts a complex number.
        records = [json.loads(line, parse_float=complex) for line in block.splitlines()]
        return pa.Table.from_pylist(records, schema)
    except (OverflowError, RecursionError, TypeError) as error:
        raise ValueError(str(error)) from error

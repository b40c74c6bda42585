"""`pybroker store dump`: the contents of a store as JSON Lines."""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Iterator

from broker.store.base import Table
from broker.store.chunks import Record, decode_chunk
from broker.store.database import check_format, read_meta, read_rows, tables_in
from broker.store.repair.snapshot import open_read_only
from broker.store.rows import message_row
from broker.store.schema import column_names


def dump(path: str) -> Iterator[str]:
    """Yield one JSON object for each row. Raise StoreError if the file cannot be read."""
    with open_read_only(path) as db:
        check_format(db, path)
        for key, value in read_meta(db).items():
            yield json.dumps({"table": "meta", "key": key, "value": value}, default=_blob_to_json)
        for table in tables_in(db):
            columns = column_names(table)
            for row_id, row in read_rows(db, table):
                cells = dict(zip(columns, (*row.blobs, *row.values), strict=True))
                if table is Table.CHUNK:
                    with contextlib.suppress(ValueError, TypeError):  # a damaged chunk is shown as it is
                        cells["records"] = [_record_to_json(record) for record in decode_chunk(row.blobs[0])]
                yield json.dumps({"table": table.sql_name, "id": row_id, **cells}, default=_blob_to_json)


def _record_to_json(record: Record) -> dict[str, object]:
    row = message_row(record.message, 0.0)
    cells = dict(zip(column_names(Table.MESSAGE), (*row.blobs, *row.values), strict=True))
    return {"offset": record.offset, "timestamp_ms": record.timestamp_ms, **cells}


def _blob_to_json(blob: bytes) -> str | dict[str, str]:
    try:
        return blob.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(blob).decode()}

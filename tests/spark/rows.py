"""Expected rows, and damaged lines."""

from __future__ import annotations

import base64
import json
import zlib
from pathlib import Path

from spark.log.listing import Log
from spark.schema import BINARY, KINDS, PLACE
from tests.message_log.golden import GOLDEN


def expected(kind: str) -> list[dict]:
    """The golden log by `json`, with the names and types of the tables."""
    log = Log(str(GOLDEN), kind)
    found = []
    for segment in log.segments():
        data = Path(segment.path).read_bytes()
        text = zlib.decompress(data, 31) if segment.gz else data
        for line in text.decode("ascii").splitlines():
            said = json.loads(line)
            row = {"node": segment.node, "epoch": segment.epoch}
            for column in (*PLACE[2:], *KINDS[kind]):
                row[column.name] = convert(column.name, column.type, said.get(column.key))
            found.append(row)
    return found


def convert(name: str, kind: str, value):
    if value is None:
        return None
    if name in BINARY:
        return base64.b64decode(value)
    return bool(value) if kind == "boolean" else value


def flip(path: Path, offset: int, back: int = 0) -> None:
    """One bit in the payload of the line of *offset* of a plain segment."""
    data = bytearray(path.read_bytes())
    at = data.index(b'{"o":%d,' % offset) + 60
    data[at] ^= 2
    path.write_bytes(data)

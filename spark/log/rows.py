"""Pieces of segments -> Arrow record batches with the columns of spark.schema."""

from __future__ import annotations

import datetime as dt
import zlib
from binascii import a2b_base64
from collections.abc import Callable, Iterable, Iterator

import pyarrow as pa
import pyarrow.compute as pc

from spark.log.json_lines import MAX_ARROW_BYTES, parse_lines
from spark.log.lines import Bad, inflate, lines_from, shown, sift
from spark.log.listing import Log, Segment
from spark.log.plan import Hole, Piece, Step, steps
from spark.schema import BINARY, DATA_LOSS, KINDS, ORIGIN, PLACE, Column
from spark.storage import open_binary

BLOCK = MAX_ARROW_BYTES  # bytes parsed at once
ROWS = 8_192  # in a batch at most
# A row has either a line, or `bad` with the first offset and the number of offsets that it stands for.
LINES = (Column("", "line", "binary"), *PLACE[:3], Column("", "lost", "bigint"), *ORIGIN)
ARROW_TYPES = {
    "string": pa.string(),
    "bigint": pa.int64(),
    "int": pa.int32(),
    "smallint": pa.int16(),
    "tinyint": pa.int8(),
    "boolean": pa.bool_(),
    "binary": pa.binary(),
    "date": pa.date32(),
    "timestamp": pa.timestamp("us", "UTC"),
    "array<string>": pa.list_(pa.string()),
    "array<struct<key:string,value:string>>": pa.list_(pa.struct({"key": pa.string(), "value": pa.string()})),
}
# The types that a line has in place of these.
PARSED = {"binary": "string", "boolean": "tinyint", "timestamp": "bigint"}

# Turns a block of verified lines into tables, and adds the lines that it cannot read to the list.
Parser = Callable[[bytes, list[Bad]], Iterable[pa.Table]]


class Lost(Exception):
    """Records that were planned to be read are not there."""


class Rows:
    """Reads pieces of one log. Picklable: what cannot be is made where it is used."""

    def __init__(self, log: Log, *, decode: bool = True, fail_on_data_loss: bool = True) -> None:
        self.log, self.decode, self.fail_on_data_loss = log, decode, fail_on_data_loss

    def read(self, step: Step) -> Iterator[pa.RecordBatch]:
        """Every record of *step*, and a row for what is bad; raises Lost where the file is gone."""
        return self._batches(step, arrow_schema(columns_of(self.log.kind, self.decode)), self._parse)

    def read_lines(self, step: Step) -> Iterator[pa.RecordBatch]:
        """Like `read`, but with the columns of LINES, for Spark to parse."""
        return self._batches(step, arrow_schema(LINES), split_lines)

    def _batches(self, step: Step, schema: pa.Schema, parse: Parser) -> Iterator[pa.RecordBatch]:
        for part, data, bad in self._parts(step):
            origin = origin_of(part)
            rows = 0
            for block in blocks(data):
                for table in parse(block, bad):
                    rows += table.num_rows
                    yield from completed(table, origin, schema)
            if isinstance(part, Piece) and rows + sum(each.lost for each in bad) != part.count:
                raise Lost(
                    f"{DATA_LOSS}{part.segment.path}: offsets {part.low} to {part.high - 1} asked for, "
                    f"{rows} rows and {len(bad)} bad lines found"
                )
            if bad:
                damaged = pa.table(list(zip(*bad, strict=True)), names=["offset", "lost", "bad"])
                yield from completed(damaged, origin, schema)

    def _parts(self, step: Step) -> list[tuple[Step, bytes, list[Bad]]]:
        """Return the parts of *step*, each with its verified lines and its damaged ones. Raise Lost."""
        if isinstance(step, Hole):
            lost = 0 if step.high is None else step.high - step.low
            return [(step, b"", [Bad(step.low, lost, step.why)])]
        try:
            return [(step, *self._load(step))]
        except FileNotFoundError:
            return self._moved_lines(step)

    def _moved_lines(self, piece: Piece) -> list[tuple[Step, bytes, list[Bad]]]:
        """The segment was closed after the plan was made, as one or as several: the records are elsewhere."""
        node, epoch = piece.segment.node, piece.segment.epoch
        where = {node: (epoch, piece.low)}, {node: (epoch, piece.high)}
        found = [step for step in steps(self.log.segments(), *where) if isinstance(step, Piece)]
        try:
            loaded = [(part, *self._load(part)) for part in found]
        except FileNotFoundError:
            loaded = []
        if sum(part.count for part, _, _ in loaded) != piece.count:
            return self._parts(self._lost(piece))
        return loaded

    def _load(self, piece: Piece) -> tuple[bytes, list[Bad]]:
        """The lines of *piece*, all sound, and what stands for those that are not."""
        segment, trouble = piece.segment, ""
        if segment.gz:
            data, trouble = inflate(segment.path)
        elif piece.whole or not isinstance(segment.path, str):
            with open_binary(segment.path) as file:
                data = file.read()
        else:
            good, bad = sift(lines_from(segment.path, piece.low), piece.low, piece.high, False)
            return joined(good), bad
        if piece.whole and zlib.crc32(data) == segment.crc and is_named_right(data, segment):
            return data, []
        lines = data.split(b"\n")
        if not lines[-1]:
            del lines[-1]
        good, bad = sift(lines, piece.low, piece.high, piece.whole)
        if trouble:
            bad = [each._replace(why=f"{trouble}; {each.why}") for each in bad]
        return joined(good), bad

    def _parse(self, block: bytes, bad: list[Bad]) -> Iterator[pa.Table]:
        """Halves what Arrow refuses until the lines to blame are found."""
        try:
            yield self._json(block)
        except (pa.ArrowException, ValueError) as error:
            lines = block.removesuffix(b"\n").split(b"\n")
            if len(lines) == 1:
                offset = int(block[5 : block.index(b",")])
                bad.append(Bad(offset, 1, shown(f"not a record ({str(error)[:80]})", lines[0])))
                return
            middle = len(lines) // 2
            yield from self._parse(joined(lines[:middle]), bad)
            yield from self._parse(joined(lines[middle:]), bad)

    def _json(self, block: bytes) -> pa.Table:
        columns = (*PLACE[2:], *KINDS[self.log.kind])
        schema = pa.schema((each.key, ARROW_TYPES[PARSED.get(each.type, each.type)]) for each in columns)
        table = parse_lines(block, schema).rename_columns([column.name for column in columns])
        for place, column in enumerate(columns):
            if self.decode and column.name in BINARY:
                table = table.set_column(place, column.name, unbase64(table.column(place)))
        return table

    def _lost(self, piece: Piece) -> Hole:
        segment = piece.segment
        why = (
            f"{DATA_LOSS}node {segment.node} epoch {segment.epoch}: offsets {piece.low} to {piece.high - 1} "
            f"are gone, {segment.path} was removed while it was to be read"
        )
        if self.fail_on_data_loss:
            raise Lost(why)
        return Hole(segment.node, segment.epoch, piece.low, piece.high, why)


def split_lines(block: bytes, bad: list[Bad]) -> list[pa.Table]:
    return [pa.table({"line": pc.split_pattern(pa.array([block[:-1]], pa.binary()), b"\n").flatten()})]


def origin_of(step: Step) -> dict[str, object]:
    """Return the columns that all rows of *step* share."""
    if isinstance(step, Hole):
        return {"node": step.node, "epoch": step.epoch}
    segment = step.segment
    origin = {"node": segment.node, "epoch": segment.epoch, "segment": segment.name}
    return origin | {"date": dt.date.fromisoformat(segment.hour[0]), "hour": segment.hour[1]}


def completed(table: pa.Table, origin: dict[str, object], schema: pa.Schema) -> list[pa.RecordBatch]:
    """Return *table* with *schema*. Columns that it lacks come from *origin*, or are null."""
    present = set(table.column_names)
    columns = [
        table[field.name].cast(field.type)
        if field.name in present
        else pa.repeat(pa.scalar(origin.get(field.name), field.type), len(table))
        for field in schema
    ]
    return pa.Table.from_arrays(columns, schema=schema).to_batches(ROWS)


def joined(lines: list[bytes]) -> bytes:
    return b"\n".join(lines) + b"\n" if lines else b""


def is_named_right(data: bytes, segment: Segment) -> bool:
    """Whether the name tells the offsets that are in *data*, which has no holes."""
    count = segment.last + 1 - segment.first
    return data.startswith(b'{"o":%d,' % segment.first) and data.count(b"\n") == count


def blocks(data: bytes) -> Iterator[bytes]:
    """*data* in parts of whole lines, of BLOCK bytes or one line."""
    at = 0
    while at < len(data):
        end = data.rfind(b"\n", at, at + BLOCK) + 1 or data.find(b"\n", at + BLOCK) + 1 or len(data)
        yield data[at:end]
        at = end


def unbase64(values: pa.Array) -> pa.Array:
    return pa.array([None if text is None else a2b_base64(text) for text in values.to_pylist()], pa.binary())


def arrow_schema(columns: Iterable[Column]) -> pa.Schema:
    return pa.schema([(column.name, ARROW_TYPES[column.type]) for column in columns])


def columns_of(kind: str, decode: bool) -> Iterable[Column]:
    """The columns of the source. Without *decode* what is binary stays base64 text."""
    for column in (*PLACE, *KINDS[kind], *ORIGIN):
        yield column if decode or column.name not in BINARY else column._replace(type="string")

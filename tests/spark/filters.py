"""Checks filters on a table."""

import operator
import random

import duckdb
import pyarrow.compute as pc
from deltalake import DeltaTable

OPERATORS = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, ">=": operator.ge, ">": operator.gt}


def identities(rows):
    return sorted((row["offset"], row["field"]) for row in rows)


def check_filters(path, count=40):
    """Filters, which skip files by their statistics, must find the same rows as a look at every row."""
    table = DeltaTable(path)
    points = table.to_pyarrow_dataset()
    rows = points.to_table().to_pylist()
    rng = random.Random(2)
    for _ in range(count):
        column = rng.choice(["text", "text", "event_time", "number", "topic", "offset", "field"])
        value = rng.choice([row[column] for row in rows])
        if value is None:
            sign, where = "IS NULL", pc.field(column).is_null()
            expected = identities(row for row in rows if row[column] is None)
        else:
            sign = rng.choice(list(OPERATORS))
            where = OPERATORS[sign](pc.field(column), value)
            known = (row for row in rows if row[column] is not None)
            expected = identities(row for row in known if OPERATORS[sign](row[column], value))
        assert identities(points.to_table(filter=where).to_pylist()) == expected, where
        query = f'SELECT "offset", field FROM points WHERE "{column}" {sign}'
        found = duckdb.execute(query) if value is None else duckdb.execute(f"{query} ?", [value])
        assert sorted(found.fetchall()) == expected, where

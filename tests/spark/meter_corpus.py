"""Generated meters with the true consumption of each day. None is a recording.

`kind` is the true declaration, or "mixed" if several meters share the series. `built_in` is the kind that a
built-in rule declares, and `max_per_hour` a rate that a user could state. `ordinary` is model-labelled:
a common device, in normal use or with a common fault. `slack` covers rounding and the step at a reset.
"""

import json
import lzma
from pathlib import Path
from typing import NamedTuple

TOLERANCE = 0.02


class Meter(NamedTuple):
    name: str
    kind: str
    ordinary: bool
    built_in: str | None
    max_per_hour: float | None
    days: dict[str, float]  # by `second // 86_400`
    slack: float
    numbers: list[float]
    seconds: list[int]


def verdict(found, true, slack=0):
    """Return "right", "null" or "wrong"."""
    if found is None:
        return "null"
    return "right" if abs(found - true) <= max(TOLERANCE * abs(true), slack) + 1e-9 else "wrong"


def _read():
    for row in json.loads(lzma.decompress((Path(__file__).parent / "data/meters.json.xz").read_bytes())):
        if "gap" in row:
            first, gap = row.pop("first_second"), row.pop("gap")
            row["seconds"] = [first + n * gap for n in range(len(row["numbers"]))]
        yield Meter(**row)


METERS = list(_read())

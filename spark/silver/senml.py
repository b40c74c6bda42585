"""Turn SenML packs (RFC 8428) into points."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from spark.silver.layout import SERIES_TAG, describe
from spark.silver.points import MAX_NAME_CHARACTERS, Points, Tags
from spark.silver.times import from_number

LABELS: dict[str, tuple[type, ...]] = {
    **dict.fromkeys(("bn", "bu", "n", "u", "vs", "vd"), (str,)),
    **dict.fromkeys(("bt", "bv", "bs", "bver", "v", "s", "t", "ut"), (int, float)),
    "vb": (bool,),
}
BASE_LABELS = ("bn", "bu", "bt", "bv", "bs")
VALUES = frozenset({"v", "vs", "vb", "vd", "s"})
FIRST_ABSOLUTE_SECOND = 1 << 28  # smaller times are relative to now (section 4.5.3)


def is_pack(records: list[Any]) -> bool:
    for record in records:
        if not isinstance(record, dict):
            return False
        for label, value in record.items():
            # Unknown labels are ignored, unless they end in an underscore (section 4.4).
            if type(value) not in LABELS[label] if label in LABELS else label.endswith("_"):
                return False
    named = any("n" in record or "bn" in record for record in records)
    return named and any(VALUES.intersection(record) for record in records)


def _resolve(records: list[dict[str, Any]]) -> Iterator[tuple[str, str, dict[str, Any], dict[str, Any]]]:
    """Yield each record, after its name, its unit and the base fields that apply to it."""
    base: dict[str, Any] = {}
    for record in records:
        base = base | {label: record[label] for label in BASE_LABELS if label in record}
        name = base.get("bn", "") + record.get("n", "") or "value"
        unit = record.get("u", base.get("bu", ""))
        if len(name) + len(unit) > MAX_NAME_CHARACTERS:
            raise ValueError(f"field name longer than {MAX_NAME_CHARACTERS} characters")
        yield name, unit, base, record


def add_pack(points: Points, records: list[dict[str, Any]], received_at: int) -> list[int | None]:
    """Add the points of a pack. Return the time of each record that has one; None if it is out of range."""
    resolved = list(_resolve(records))
    units: dict[str, set[str]] = {}
    for name, unit, _, record in resolved:
        if unit and VALUES.intersection(record):
            units.setdefault(name, set()).add(unit)
    times = []
    for name, unit, base, record in resolved:
        tags: Tags = (("unit", unit),) if unit else ()
        if unit and len(units.get(name, ())) > 1:  # only the unit tells such quantities apart (section 5.1.3)
            tags += ((SERIES_TAG, describe({"unit": unit}, ["unit"])),)
        time = None
        if "bt" in base or "t" in record:
            seconds = base.get("bt", 0) + record.get("t", 0)
            time = from_number(
                seconds + received_at / 1e6 if seconds < FIRST_ABSOLUTE_SECOND else seconds, "s"
            )
            times.append(time)
        number = base.get("bv", 0) + record["v"] if "v" in record else None
        points.begin_group(time, tags, (name, number))
        points.add(name, number)
        if "s" in record:
            points.add(f"{name}.sum", base.get("bs", 0) + record["s"])
        for label in ("vs", "vb", "vd"):
            if label in record:
                points.add(name, record[label])
    return times

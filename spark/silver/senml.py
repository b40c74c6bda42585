"""Turn SenML packs (RFC 8428) into points."""

from __future__ import annotations

from typing import Any

from spark.silver.points import MAX_NAME_CHARACTERS, Points
from spark.silver.times import from_number

LABELS: dict[str, tuple[type, ...]] = {
    **dict.fromkeys(("bn", "bu", "n", "u", "vs", "vd"), (str,)),
    **dict.fromkeys(("bt", "bv", "bs", "bver", "v", "s", "t", "ut"), (int, float)),
    "vb": (bool,),
}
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


def add_pack(points: Points, records: list[dict[str, Any]], received_at: int) -> list[int | None]:
    """Add the points of a pack. Return the time of each record that has one; None if it is out of range."""
    base: dict[str, Any] = {}
    times = []
    for record in records:
        base.update((label, value) for label, value in record.items() if label.startswith("b"))
        name = base.get("bn", "") + record.get("n", "") or "value"
        unit = record.get("u", base.get("bu", ""))
        if len(name) + len(unit) > MAX_NAME_CHARACTERS:
            raise ValueError(f"field name longer than {MAX_NAME_CHARACTERS} characters")
        time = None
        if "bt" in base or "t" in record:
            seconds = base.get("bt", 0) + record.get("t", 0)
            time = from_number(
                seconds + received_at / 1e6 if seconds < FIRST_ABSOLUTE_SECOND else seconds, "s"
            )
            times.append(time)
        number = base.get("bv", 0) + record["v"] if "v" in record else None
        points.begin_group(time, (("unit", unit),) if unit else (), (name, number))
        points.add(name, number)
        if "s" in record:
            points.add(f"{name}.sum", base.get("bs", 0) + record["s"])
        for label in ("vs", "vb", "vd"):
            if label in record:
                points.add(name, record[label])
    return times

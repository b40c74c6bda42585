"""Parse the value of `--trigger`."""

import re

from spark.errors import Refused

UNIT_SECONDS = {
    "microsecond": 1e-6,
    "millisecond": 1e-3,
    "second": 1,
    "minute": 60,
    "hour": 3600,
    "day": 86_400,
    "week": 604_800,
}
TERM = rf"\+?(\d+(?:\.\d*)?|\.\d+)\s*({'|'.join(UNIT_SECONDS)})s?\s*"


def trigger_seconds(text: str) -> float:
    """Return the length of an interval in Spark's notation, such as `1 minute 30 seconds`."""
    terms = text.strip().lower().removeprefix("interval").lstrip()
    if not re.fullmatch(f"(?:{TERM})+", terms):
        raise Refused(f"invalid --trigger {text!r}: expected an interval such as '5 seconds'")
    return sum(float(count) * UNIT_SECONDS[unit] for count, unit in re.findall(TERM, terms))

"""Read the name of a time zone.

`spark/silver/times.py` has the same function, because sharing it would load the broker in each Spark worker.
"""

import re
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

from broker.errors import ConfigError
from broker.runtime.diagnostics import quote

OFFSET = re.compile(r"(?:UTC|GMT|UT)?([+-])(\d\d?)(?::?([0-5]\d))?")


def parse_zone(name: str) -> tzinfo:
    """Return the zone for an offset or an IANA name. Raise ValueError for anything else."""
    if name.upper() in ("Z", "UT", "UTC", "GMT"):
        return UTC
    try:
        if found := OFFSET.fullmatch(name):
            offset = timedelta(hours=int(found[2]), minutes=int(found[3] or 0))
            return timezone(-offset if found[1] == "-" else offset)
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise ValueError(f"unknown time zone {name!r}: write Europe/Berlin or +01:00") from None


def find_zone(name: str) -> tzinfo | None:
    """Read the setting `time_zone`. Raise ConfigError."""
    try:
        return parse_zone(name) if name else None
    except ValueError:
        raise ConfigError(
            'time_zone must be an offset such as "+01:00", or a name such as "Europe/Berlin" from the '
            f"system's tzdata, got {quote(name)}"
        ) from None


def describe_missing_zone(local: datetime) -> str:
    return (
        f"gets a time without an offset, {local.isoformat()}; "
        'state the zone of the devices, as in time_zone = "Europe/Berlin" or "UTC"'
    )

"""Partition keys. An hour is `2026-11-27T21` and a day is `2026-11-27`, in UTC, so keys sort by time.

The only partition of an unpartitioned table has the key "".
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import UTC, date, datetime, timedelta

from spark.errors import Refused

HOUR_FORMAT = "%Y-%m-%dT%H"
UNIT_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
PARTITION_FOLDER = re.compile(r"date=(\d{4}-\d\d-\d\d)(?:/hour=(\d\d?))?(?=/|$)")


def key_of(day: date | str | None = None, hour: int | str | None = None) -> str:
    return str(day or "") if hour is None else f"{day}T{int(hour):02}"


def values_of(key: str) -> dict[str, str]:
    """Return the partition columns of *key*, as folder names spell them."""
    day, _, hour = key.partition("T")
    return {name: value for name, value in (("date", day), ("hour", hour and str(int(hour)))) if value}


def folder_of(key: str) -> str:
    return "/".join(f"{name}={value}" for name, value in values_of(key).items())


def key_in(path: str) -> str:
    """Return the key of a path that is relative to its table."""
    found = PARTITION_FOLDER.match(path)
    return key_of(*found.groups()) if found else ""


def _moment(flag: str, given: str) -> datetime:
    try:
        moment = datetime.fromisoformat(given)
    except ValueError as error:
        raise Refused(f"invalid {flag} {given!r}: expected a time such as 2026-11-27T21:00") from error
    return moment.replace(tzinfo=moment.tzinfo or UTC).astimezone(UTC)


def seconds_of(given: str) -> int:
    return int(_moment("time", given).timestamp())


def hour_key(flag: str, given: str, up: bool) -> str:
    """Return the hour that contains a time or, with *up*, the first that starts at or after it."""
    moment = _moment(flag, given)
    whole = moment.replace(minute=0, second=0, microsecond=0)
    return (whole + timedelta(hours=1) if up and whole < moment else whole).strftime(HOUR_FORMAT)


def period_keys(since: str | None, until: str | None) -> tuple[str | None, str | None]:
    """Round a period outwards to whole hours. Raise Refused."""
    first = None if since is None else hour_key("`since`", since, up=False)
    stop = None if until is None else hour_key("`until`", until, up=True)
    if first is not None and stop is not None and first >= stop:
        raise Refused(f"`since` {since} is not before `until` {until}")
    return first, stop


def time_ago(flag: str, age: str) -> datetime:
    """Return the time that lies *age*, such as `2h`, in the past. Raise Refused."""
    found = re.fullmatch(r"(\d{1,6})([smhd])", age.strip())
    if not found:
        raise Refused(f"invalid {flag} {age!r}: expected a duration such as 90s, 30m, 2h or 1d")
    now = datetime.now(UTC)
    return now - timedelta(seconds=min(int(found[1]) * UNIT_SECONDS[found[2]], now.timestamp()))


def is_within(key: str, since: str | None, until: str | None) -> bool:
    """Return True if the partition overlaps the hours from *since* to before *until*."""
    return not key or ((not since or key >= since[: len(key)]) and (not until or f"{key}T00"[:13] < until))


def condition(keys: Iterable[str]) -> str:
    """Return SQL that selects these partitions."""
    hours: dict[str, list[str]] = {}
    for key in sorted(keys):
        if not key:
            return "true"
        values = values_of(key)
        hours.setdefault(values["date"], []).extend([values["hour"]] if "hour" in values else [])
    days = [
        f"(date = '{day}' AND hour IN ({', '.join(some)}))" if some else f"date = '{day}'"
        for day, some in hours.items()
    ]
    return _any_of(days) if days else "false"


def _any_of(terms: list[str]) -> str:
    """Build a balanced tree, because a chain of years of days would overflow the optimizer's stack."""
    middle = len(terms) // 2
    return f"({_any_of(terms[:middle])} OR {_any_of(terms[middle:])})" if middle else terms[0]


def days_of(hours: Iterable[str]) -> set[str]:
    return {key[:10] for key in hours}


def hours_of(days: Iterable[str]) -> set[str]:
    return {key_of(day, hour) for day in days for hour in range(24)}


def by_days(hours: Iterable[str], count: int) -> list[set[str]]:
    """Split *hours* into groups that span at most *count* days with data, oldest first."""
    ordered = sorted(hours)
    numbers = {day: number // count for number, day in enumerate(sorted(days_of(ordered)))}
    groups: dict[int, set[str]] = {}
    for key in ordered:
        groups.setdefault(numbers[key[:10]], set()).add(key)
    return list(groups.values())


def moved(key: str, hours: int) -> str:
    return (datetime.strptime(key, HOUR_FORMAT) + timedelta(hours=hours)).strftime(HOUR_FORMAT)

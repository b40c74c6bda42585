"""Parse the times that devices put in payloads. Results are microseconds since 1970, UTC."""

from __future__ import annotations

import re
from bisect import bisect_left
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from functools import lru_cache
from zoneinfo import ZoneInfo

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND = timedelta(microseconds=1)
FIRST_SECOND = -62_135_596_800  # of the year 1
LAST_SECOND = 253_402_300_799  # of the year 9999
PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
CURRENT_SECONDS = (946_684_800, 4_102_444_800)  # 2000 to 2100; at most one unit puts a number inside
MAX_TIME_CHARACTERS = 100
# How far from arrival a plausible time can be.
MAX_AHEAD_SECONDS = 300
MAX_AGE_SECONDS = 366 * 86_400
MAX_ZONE_SECONDS = 14 * 3600
ZONE_STEP_SECONDS = 1800
ZONE_TOLERANCE_SECONDS = 120
LOCAL_ZONE = "local"  # in a rule: that of --zone, and unknown without that option

NUMBER = re.compile(r"-?[0-9]+(\.[0-9]+)?")
OFFSET = re.compile(r"(?:UTC|GMT|UT)?([+-])(\d\d?)(?::?([0-5]\d))?")
ZONE_SUFFIX = re.compile(r"(?<=\d) ?((?:UTC|GMT)[-+\d:]*|[A-Za-z]{2}[\w/+-]*)$")
NAMED_ZONE = re.compile(r":\d\d(?:[.,]\d+)? ?(?:[Zz]|UTC|GMT|[-+]\d|\[)")
ORDINAL_DATE = re.compile(r"^(\d{4})-?(\d{3})(?=T|$)")
LEAP_SECOND = re.compile(r"(?<=:59:)60")
UNPADDED = re.compile(r"(?<=[-+T :])\d(?!\d)")
DATE_PATTERNS = (
    "%d.%m.%Y",
    "%d/%m/%Y",
    "%m/%d/%Y",
    "%Y/%m/%d",
    "%d-%m-%Y",
    "%d.%m.%y",
    "%d/%m/%y",
    "%m/%d/%y",
)
NAMED_DATE_PATTERNS = (
    "%d %b %Y",
    "%d-%b-%Y",
    "%d %B %Y",
    "%b %d %Y",
    "%b %d, %Y",
    "%B %d, %Y",
    "%a, %d %b %Y",
)
CLOCK_PATTERNS = ("%H:%M:%S", "%H:%M", "%H:%M:%S.%f", "%I:%M:%S %p", "%H:%M:%S %z", "%H:%M:%S GMT")


@lru_cache(maxsize=256)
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


def zone_offsets(zone: tzinfo, first: int, last: int) -> list[tuple[int, int]]:
    """Return each offset of *zone* from the Unix second *first* to *last*, after the second of its start."""

    def offset_at(second: int) -> int:
        offset = (EPOCH + timedelta(seconds=second)).astimezone(zone).utcoffset()
        return int(offset.total_seconds()) if offset else 0

    found = [(first, offset_at(first))]
    for start in range(first, last, 86_400):
        if (offset := offset_at(start + 86_400)) != found[-1][1]:
            seconds = range(start, start + 86_400)
            found.append((start + bisect_left(seconds, True, key=lambda at: offset_at(at) == offset), offset))
    return found


def parse_time(
    value: object, unit: str, zone: tzinfo, near: int | None = None, pattern: str = ""
) -> int | None:
    """Return the time in *value*, or None if there is none. *zone* applies to text that names no zone.

    A local time in the hour that repeats when summer time ends is read as the one closer to *near*.
    *pattern* is for `strptime`, and replaces ISO 8601.
    """
    if isinstance(value, str) or pattern:
        text = str(value).strip()
        if len(text) > MAX_TIME_CHARACTERS:
            return None
        is_basic_date = unit == "iso" and len(text) == len("20260701")
        if NUMBER.fullmatch(text) and not is_basic_date and not pattern:
            return from_number(Decimal(text), unit)
        try:
            moment = from_pattern(text, pattern, zone) if pattern else from_text(text, zone)
            microseconds = (moment - EPOCH) // MICROSECOND
            if near is not None and isinstance(moment.tzinfo, ZoneInfo):
                later = (moment.replace(fold=1) - EPOCH) // MICROSECOND
                if later > microseconds and abs(later - near) < abs(microseconds - near):
                    microseconds = later
        except (ValueError, OverflowError):
            return None
        return microseconds if FIRST_SECOND <= microseconds // 10**6 <= LAST_SECOND else None
    if isinstance(value, int | float | Decimal) and not isinstance(value, bool):
        return from_number(value, unit)
    return None


def from_pattern(text: str, pattern: str, zone: tzinfo) -> datetime:
    moment = datetime.strptime(text, pattern)
    return moment if moment.tzinfo else moment.replace(tzinfo=zone)


def check_pattern(pattern: str) -> None:
    """Raise ValueError unless *pattern* can read a whole date that it has written."""
    example = datetime(2026, 11, 27, tzinfo=UTC)
    with suppress(ValueError, TypeError, re.error):
        if from_pattern(example.strftime(pattern), pattern, UTC) == example:
            return
    raise ValueError(f'event_time: pattern {pattern!r} must read a whole date, as "%d.%m.%Y %H:%M:%S" does')


def guess_pattern(text: str, zone: tzinfo, near: int) -> tuple[str, int] | None:
    """Return the pattern that puts *text* closest to *near*, and that time. ISO 8601 has the pattern ""."""
    patterns = _patterns_like(re.sub("[0-9]", "1", text))
    times = ((each, parse_time(text, "iso", zone, near, each)) for each in patterns)
    found = [(pattern, time) for pattern, time in times if time is not None]
    return min(found, key=lambda each: abs(each[1] - near), default=None)


@lru_cache(maxsize=256)
def _patterns_like(form: str) -> list[str]:
    """Trying all patterns is slow, so a fleet whose times have one form shares the result."""
    usual = (f"{date} {clock}" for date in (*DATE_PATTERNS, *NAMED_DATE_PATTERNS) for clock in CLOCK_PATTERNS)
    patterns = ("", "%a %b %d %H:%M:%S %Y", *usual)
    if form == "1" * len("20261127120000"):  # `strptime` would also accept fewer digits
        return ["%Y%m%d%H%M%S"]
    return [each for each in patterns if parse_time(form, "iso", UTC, pattern=each) is not None]


def has_zone(text: str) -> bool:
    """Return True if the time in *text* does not depend on a configured zone."""
    return len(text) <= MAX_TIME_CHARACTERS and bool(
        NUMBER.fullmatch(text) or NAMED_ZONE.search(text.strip())
    )


def is_zone_shift(microseconds: int) -> bool:
    """Return True if two times are as far apart as the clocks of two time zones."""
    seconds = abs(microseconds) / 1e6
    shift = round(seconds / ZONE_STEP_SECONDS) * ZONE_STEP_SECONDS
    return 3600 <= shift <= MAX_ZONE_SECONDS and abs(seconds - shift) <= ZONE_TOLERANCE_SECONDS


def from_number(number: int | float | Decimal, unit: str) -> int | None:
    """Use *unit*, unless another unit gives a time in this century."""
    candidates = [(scale, *CURRENT_SECONDS) for scale in PER_SECOND.values()]
    if unit in PER_SECOND:
        candidates.append((PER_SECOND[unit], FIRST_SECOND, LAST_SECOND))
    for scale, first, last in candidates:
        if first * scale <= number < last * scale:
            return round(number * 10**6) // scale
    return None


def from_text(text: str, zone: tzinfo) -> datetime:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        text, _, annotations = text.partition("[")  # RFC 9557
        if suffix := ZONE_SUFFIX.search(text):
            text = text[: suffix.start()]
        moment = from_uncommon_text(text.upper())
        named = suffix[1] if suffix else annotations.partition("]")[0].lstrip("!")
        if moment.tzinfo is None and named:
            zone = parse_zone(named)
    return moment if moment.tzinfo else moment.replace(tzinfo=zone)


def from_uncommon_text(text: str) -> datetime:
    """Parse ordinal dates, leap seconds, 24:00 and numbers without leading zeros."""
    if found := ORDINAL_DATE.match(text):
        text = datetime.strptime(found[1] + found[2], "%Y%j").date().isoformat() + text[found.end() :]
    text = re.sub(r" (?=[-+Z])", "", UNPADDED.sub(r"0\g<0>", text))
    text, leap_seconds = LEAP_SECOND.subn("59", text)
    text, days = re.subn(r"(?<=[T ])24(?=:00)", "00", text)
    return datetime.fromisoformat(text) + timedelta(days=days, seconds=leap_seconds)

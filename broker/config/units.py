"""Parse and format quantities such as "10MB" and "1h30m"."""

from __future__ import annotations

import re
from dataclasses import dataclass

_TERM = re.compile(r"\s*(\d{1,30}(?:\.\d{1,30})?)\s*([A-Za-z]+)")


@dataclass(frozen=True, eq=False)
class Unit:
    """The base unit of a numeric setting, and the suffixes that a value may have."""

    name: str
    examples: str
    factors: dict[str, int | str]  # by lowercase suffixes, separated by spaces; a string is an exact fraction
    display_suffixes: tuple[str, ...]  # largest first

    def _factor(self, suffix: str) -> int | str:
        """Return the size of *suffix* in the base unit, or 0 if it is unknown."""
        return next((each for names, each in self.factors.items() if suffix.lower() in names.split()), 0)

    def parse(self, text: str) -> float | None:
        """Return *text* in the base unit, or None if it is not a quantity of this kind."""
        from fractions import Fraction

        total = Fraction(0)
        position = 0
        while term := _TERM.match(text, position):
            number, suffix = term.groups()
            if suffix == "M" or not self._factor(suffix):  # "M" could be minutes or months
                return None
            total += Fraction(number) * Fraction(self._factor(suffix))
            position = term.end()
        if not text or position < len(text):
            return None
        return int(total) if total.denominator == 1 else float(total)

    def format(self, value: float) -> str | None:
        """Return *value* with the largest suffix that divides it, or None if a bare number is best."""
        from fractions import Fraction

        for suffix in self.display_suffixes:
            count = Fraction(str(value)) / Fraction(self._factor(suffix))
            if count and count.denominator == 1:
                return f"{count}{suffix}"
        return None


# A bare K, M or G is refused: Docker reads it as a power of 1024 and Kubernetes as a power of 1000.
BYTES = Unit(
    "bytes",
    '"10MB" or "64KiB"',
    {
        "b byte bytes": 1,
        "kb": 10**3,
        "mb": 10**6,
        "gb": 10**9,
        "tb": 10**12,
        "kib ki": 2**10,
        "mib mi": 2**20,
        "gib gi": 2**30,
        "tib ti": 2**40,
    },
    ("GiB", "MiB", "KiB"),
)
SECONDS = Unit(
    "seconds",
    '"30s", "5m" or "7d"',
    {
        "us": "1e-6",
        "ms": "1e-3",
        "s sec secs second seconds": 1,
        "m min mins minute minutes": 60,
        "h hr hrs hour hours": 3600,
        "d day days": 86400,
        "w week weeks": 7 * 86400,
    },
    ("d", "h", "s", "ms", "us"),
)

"""The increase of a meter, from its numbers in the order of their time. This module needs no Spark.

| Declared as | Ignored            | A fall to near zero      | Another far fall         |
| ----------- | ------------------ | ------------------------ | ------------------------ |
| nothing     | glitches           | a reset, unless it leaps | a reset, unless it leaps |
| total       | zeros and glitches | doubtful                 | doubtful                 |
| counter     | nothing            | a reset                  | a reset, unless it leaps |

A small fall is a negative step. A step *leaps* if it dwarfs the rises around it. A far rise that leaps is
doubtful too, and so is each far step among several far falls, and each step between meters that take turns
(see `turns.py`). An interval with a doubtful step has no increase.

A meter that returns from zero to the number at which it stood has *slept*, and goes on from that number.

A total with `max_per_hour` needs no guess: a faster step adds nothing, and every other step counts.
The faster steps add up to `unexplained`, so `increase + unexplained` is the difference of the readings.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from decimal import Decimal
from itertools import pairwise
from statistics import median_low
from typing import NamedTuple

import numpy as np

from spark.gold.glitches import (
    BRIEF_SECONDS,
    HUGE_STEPS,
    MAX_GLITCH_NUMBERS,
    REACH,
    RESET_FRACTION,
    Flags,
    Numbers,
    falls_far,
    find_glitches,
)
from spark.gold.turns import find_turns

CONTEXT = 2 * REACH  # an increase may start before a glitch, at a number that must be judged too
NEARBY = REACH - 1  # the numbers on each side whose rises show how large a step may be
LARGE_STEPS = 10  # such a step is doubtful where a dip or a sleep would explain it too
HUGE_DIGITS = 1000  # of the numbers' last digit; the size of a leap where nothing rises
SILENT_GAPS = 10  # of the usual ones; the meter may have done anything in such a pause


class Interval(NamedTuple):
    numbers: Numbers  # with up to CONTEXT neighbours on each side
    seconds: Numbers
    own: range  # the indexes that are no neighbours
    kind: str | None = None
    max_per_hour: float | None = None
    level: float = 0.0  # the last number before all of these that is not zero


class Steps(NamedTuple):
    """The result for one interval. The fields after the counts are evidence for doubts."""

    increase: float | None = 0.0
    unexplained: float | None = None  # only with a rate
    assumed_resets: int = 0
    ignored_readings: int = 0
    steady_increase: float = 0.0  # without resets and rises from near zero
    small_falls: float = 0.0  # their sum
    doubtful_step: float | None = None  # the size of the largest
    unexpected_fall: float | None = None  # the largest far fall that the rate allows
    excess_rise: float = 0.0  # the steps that were too fast, less what the rate allows in their time


def steps(intervals: Sequence[Interval]) -> list[Steps]:
    """Sum up the steps into each interval's own numbers. Searching many intervals at once is faster."""
    cleaned = [_without_zeros(each) if each.kind == "total" else each for each in intervals]
    glitches = find_glitches([each.numbers for each in cleaned], [each.seconds for each in cleaned])
    turns = find_turns([each.numbers for each in cleaned])
    results = []
    for given, interval, is_glitch, is_turn in zip(intervals, cleaned, glitches, turns, strict=True):
        if interval.max_per_hour:
            result = _steps_within_rate(interval, interval.max_per_hour)
        else:
            result = _guessed_steps(interval, is_glitch, is_turn.tolist())
        if zeros := len(given.own) - len(interval.own):
            result = result._replace(ignored_readings=result.ignored_readings + zeros)
        results.append(result)
    return results


def _without_zeros(interval: Interval) -> Interval:
    kept = np.flatnonzero(interval.numbers)
    own = range(*kept.searchsorted([interval.own.start, interval.own.stop]))
    return interval._replace(numbers=interval.numbers[kept], seconds=interval.seconds[kept], own=own)


def _steps_within_rate(interval: Interval, max_per_hour: float) -> Steps:
    numbers: list[float] = interval.numbers.tolist()
    seconds: list[float] = interval.seconds.tolist()
    increase = 0.0
    unexplained = 0.0
    excesses = []
    far_falls = []  # after a long silence, even the step to an exchanged meter is slow enough
    for index in range(max(interval.own.start, 1), interval.own.stop):
        step = numbers[index] - numbers[index - 1]
        elapsed = seconds[index] - seconds[index - 1] + 1  # the times lack their fractions of a second
        limit = max_per_hour * elapsed / 3600
        if abs(step) <= limit:
            increase += step
            if numbers[index] > 0 and falls_far(numbers[index - 1], numbers[index]):
                far_falls.append(-step)
        else:
            unexplained += step
            excesses.append(step - limit)
    return Steps(
        increase,
        unexplained,
        ignored_readings=len(excesses),
        steady_increase=increase,
        unexpected_fall=max(far_falls, default=None),
        excess_rise=sum(excesses),
    )


def _guessed_steps(interval: Interval, is_glitch: Flags, is_turn: Sequence[bool]) -> Steps:
    course = Course(interval, is_glitch)
    numbers = course.numbers
    own = interval.own
    first = bisect_left(course.kept, own.start)
    stop = bisect_left(course.kept, own.stop)
    steady, from_zero, doubtful = [], [], []
    resets = 0
    for earlier, later in pairwise(course.kept[max(first - 1, 0) : stop]):
        old = numbers[earlier]
        new = numbers[later]
        if old == 0 and new > 0 and course.has_slept(later):
            steady.append(new - course.level_before(later))
        elif (is_turn[later] and later == earlier + 1) or (
            min(old, new) > 0 and falls_far(max(old, new), min(old, new)) and course.is_erratic(later)
        ):
            doubtful.append(abs(new - old))
            steady.append(new - old)  # as evidence that the series is no meter
        elif new >= 0 and falls_far(old, new):  # a net meter can go on below zero
            if course.is_reset(earlier, later):
                from_zero.append(new)
                resets += new > 0  # a zero may still prove to be a sleep
            else:
                doubtful.append(old - new)
        elif new > 0 and falls_far(-old, -new) and course.is_doubtful_rise(earlier, later):
            doubtful.append(new - old)
        else:
            (from_zero if _is_near_zero(old, new) else steady).append(new - old)
            resets += old == 0 and new > 0 and course.level_before(later) > 0
    return Steps(
        increase=None if doubtful else sum(steady) + sum(from_zero),
        assumed_resets=0 if interval.kind else resets,
        ignored_readings=len(own) - (stop - first),
        steady_increase=sum(steady),
        small_falls=sum(-step for step in steady if step < 0),
        doubtful_step=max(doubtful, default=None),
    )


class Course:
    """Judges the far steps of an interval. A step leads from the index *earlier* to the index *later*."""

    def __init__(self, interval: Interval, is_glitch: Flags) -> None:
        self.numbers: list[float] = interval.numbers.tolist()
        self._seconds = interval.seconds
        self._kind = interval.kind
        self._level = interval.level
        is_literal = interval.kind == "counter"
        self.kept = range(len(self.numbers)) if is_literal else np.flatnonzero(~is_glitch).tolist()

    def level_before(self, index: int) -> float:
        """Return the last number that is not zero, or 0 if there is none."""
        return next((self.numbers[at] for at in range(index - 1, -1, -1) if self.numbers[at]), self._level)

    def has_slept(self, later: int) -> bool:
        """A counter may do the same work each day, so it sleeps only while its device starts."""
        if self._kind == "counter" and not self._follows_brief_zeros(later):
            return False
        new = self.numbers[later]
        change = abs(new - self.level_before(later))
        return HUGE_STEPS * change < new and HUGE_STEPS * self._largest_rise(later) < new

    def is_erratic(self, later: int) -> bool:
        """Return True if there are several far falls nearby, as among meters that share a series."""
        pairs = ((self.numbers[before], self.numbers[after]) for before, after in self._near_steps(later))
        return self._kind != "counter" and sum(new > 0 and falls_far(old, new) for old, new in pairs) > 1

    def is_reset(self, earlier: int, later: int) -> bool:
        old = self.numbers[earlier]
        new = self.numbers[later]
        if self._kind == "total":
            return False
        if _is_near_zero(new, old):
            return bool(self._kind) or not new or not self._leaps(new, earlier, later, HUGE_STEPS)
        if earlier > 0 and falls_far(self.numbers[earlier - 1], old):
            return False  # a counter runs backwards
        is_counting = bool(self._kind or self._rises(later))
        return is_counting and not self._leaps(new, earlier, later, LARGE_STEPS, median_low)

    def is_doubtful_rise(self, earlier: int, later: int) -> bool:
        old = self.numbers[earlier]
        new = self.numbers[later]
        if self._kind == "counter":  # its rises from zero are expected, unless they are a lifetime's
            is_comparable = _is_near_zero(old, new) and bool(self._rises(later))
            return is_comparable and self._leaps(new - old, earlier, later, LARGE_STEPS * HUGE_STEPS)
        if old == 0 and abs(new - self.level_before(later)) <= RESET_FRACTION * new:
            return new > LARGE_STEPS * self._largest_rise(later)  # it may have slept
        if not _is_near_zero(old, new):
            is_after_silence = self._elapsed(earlier, later) > SILENT_GAPS * self._usual_gap(earlier, later)
            if is_after_silence or not self._rises(later):
                return False
        return self._leaps(new - old, earlier, later, HUGE_STEPS)

    def _follows_brief_zeros(self, later: int) -> bool:
        for at in range(later - 2, max(later - 2 - MAX_GLITCH_NUMBERS, -1), -1):
            if self.numbers[at]:
                return self._elapsed(at + 1, later) <= BRIEF_SECONDS
        return False

    def _leaps(
        self, step: float, earlier: int, later: int, factor: int, usual: Callable[[list[float]], float] = max
    ) -> bool:
        if not (rises := self._rises(later)):
            return step > HUGE_DIGITS * min(_last_digit(self.numbers[at]) for at in (earlier, later))
        gaps = max(self._elapsed(earlier, later) / self._usual_gap(earlier, later), 1)
        return step > factor * gaps * usual(rises)

    def _largest_rise(self, later: int) -> float:
        return max(self._rises(later), default=_last_digit(self.numbers[later]))

    def _rises(self, later: int) -> list[float]:
        steps = (self.numbers[after] - self.numbers[before] for before, after in self._other_steps(later))
        return [step for step in steps if step > 0]

    def _usual_gap(self, earlier: int, later: int) -> float:
        gaps = [self._elapsed(*step) for step in self._other_steps(later)] or [self._elapsed(earlier, later)]
        return sum(gaps) / len(gaps)

    def _other_steps(self, later: int) -> list[tuple[int, int]]:
        return [step for step in self._near_steps(later) if step[1] != later]

    def _near_steps(self, later: int) -> list[tuple[int, int]]:
        near = self.kept[bisect_left(self.kept, later - NEARBY) : bisect_left(self.kept, later + NEARBY + 1)]
        return list(pairwise(near))

    def _elapsed(self, earlier: int, later: int) -> float:
        return max(float(self._seconds[later] - self._seconds[earlier]), 1)


def _last_digit(number: float) -> float:
    """Return 0.01 for 12.07, and 1 for a whole number. Digits beyond a device's float are noise."""
    return 10.0 ** min(int(Decimal(f"{number:.7g}").as_tuple().exponent), 0)


def _is_near_zero(number: float, level: float) -> bool:
    return abs(number) < RESET_FRACTION * level

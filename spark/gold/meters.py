"""The increase of a meter, from its numbers in the order of their time. This module needs no Spark.

| Declared as | Ignored            | A far fall      | A small fall    |
| ----------- | ------------------ | --------------- | --------------- |
| nothing     | glitches           | a reset to zero | a negative step |
| total       | zeros and glitches | adds nothing    | a negative step |
| counter     | nothing            | a reset to zero | a negative step |

A total with `max_per_hour` needs no guess: a faster step adds nothing, and every other step counts.
The faster steps add up to `unexplained`, so `increase + unexplained` is the difference of the readings.

A step is *assumed* if it is right only for a meter that has really started again: a reset, or a rise from
near zero.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise
from statistics import median_low
from typing import NamedTuple

import numpy as np

from spark.gold.glitches import REACH, RESET_FRACTION, Flags, Numbers, falls_far, find_glitches

CONTEXT = 2 * REACH  # an increase may start before a glitch, at a number that must be judged too


class Interval(NamedTuple):
    numbers: Numbers  # with up to CONTEXT neighbours on each side
    seconds: Numbers
    own: range  # the indexes that are no neighbours
    kind: str | None = None
    max_per_hour: float | None = None


class Steps(NamedTuple):
    """The result for one interval. The fields after the counts are evidence for doubts."""

    increase: float = 0.0
    unexplained: float | None = None  # only with a rate
    assumed_resets: int = 0
    ignored_readings: int = 0
    steady_increase: float = 0.0  # without the assumed steps
    small_falls: float = 0.0  # their sum
    typical_step: float | None = None  # the median of the steady rises
    assumed_step: float | None = None  # the largest
    partial_reset: float | None = None  # the largest number after a reset that did not come near zero
    unexpected_fall: float | None = None  # the largest far fall that the declared kind does not explain
    excess_rise: float = 0.0  # the steps that were too fast, less what the rate allows in their time


def steps(intervals: Sequence[Interval]) -> list[Steps]:
    """Sum up the steps into each interval's own numbers. Searching many intervals at once is faster."""
    cleaned = [_without_zeros(each) if each.kind == "total" else each for each in intervals]
    glitches = find_glitches([each.numbers for each in cleaned], [each.seconds for each in cleaned])
    results = []
    for given, interval, is_glitch in zip(intervals, cleaned, glitches, strict=True):
        if interval.max_per_hour:
            result = _steps_within_rate(interval, interval.max_per_hour)
        else:
            result = _guessed_steps(interval, is_glitch)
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


def _guessed_steps(interval: Interval, is_glitch: Flags) -> Steps:
    numbers: list[float] = interval.numbers.tolist()
    own = interval.own
    kind = interval.kind
    kept = range(own.stop) if kind == "counter" else np.flatnonzero(~is_glitch[: own.stop]).tolist()
    first = bisect_left(kept, own.start)
    steady, resets, rises_from_zero, partial_resets, unexpected_falls = [], [], [], [], []
    for earlier, later in pairwise(kept[max(first - 1, 0) :]):
        old = numbers[earlier]
        new = numbers[later]
        if _is_near_zero(old, new):
            rises_from_zero.append(new - old)
        elif new < 0 or not falls_far(old, new):  # a net meter can go on below zero
            steady.append(new - old)
        elif kind == "total":
            unexpected_falls.append(old - new)
        else:
            resets.append(new)
            if not _is_near_zero(new, old):
                partial_resets.append(new)
            if kind == "counter" and earlier > 0 and falls_far(numbers[earlier - 1], old):
                unexpected_falls.append(old - new)  # the counter may be running backwards
    assumed = resets + rises_from_zero
    rises = [step for step in steady if step > 0]
    return Steps(
        increase=sum(steady) + sum(assumed),
        assumed_resets=0 if kind else len(resets),
        ignored_readings=len(own) - len(kept[first:]),
        steady_increase=sum(steady),
        small_falls=sum(-step for step in steady if step < 0),
        typical_step=median_low(rises) if rises else None,
        assumed_step=max(assumed, default=None),
        partial_reset=max(partial_resets, default=None),
        unexpected_fall=max(unexpected_falls, default=None),
    )


def _is_near_zero(number: float, level: float) -> bool:
    return abs(number) < RESET_FRACTION * level

"""Find the false numbers of meters.

A *glitch* is a run of a few numbers far from the one before, after which the meter goes on from where it was.
A daily counter can look the same, so the run must also be brief, or huge compared with the steps around it.
Each number is judged by a fixed count of its neighbours, so the cost is linear, and a late reading changes
only the increases near it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

RESET_FRACTION = 0.1  # a smaller fall is rounding, a correction, or a reading out of order
MAX_GLITCH_NUMBERS = 5
BRIEF_SECONDS = 1200  # from the first number of a run to the one after it
HUGE_STEPS = 100
REACH = MAX_GLITCH_NUMBERS + 1  # the neighbours on each side that judge a number

Numbers = NDArray[np.float64]
Indexes = NDArray[np.intp]
Flags = NDArray[np.bool_]


def falls_far(earlier: Any, later: Any) -> Any:
    """Compare two numbers, or two arrays element by element."""
    return earlier - later > RESET_FRACTION * abs(earlier)


def find_glitches(series: Sequence[Numbers], times: Sequence[Numbers]) -> list[Flags]:
    """Return which numbers of each series are glitches. *times* are in seconds."""
    numbers = _joined(series)
    seconds = _joined(times)
    is_glitch = np.zeros(len(numbers), dtype=bool)
    with np.errstate(all="ignore"):  # the differences of extreme numbers overflow
        old = numbers[:-1]
        # A rise from zero and back is one cycle of a meter that is reset often.
        jumps = np.flatnonzero((abs(np.diff(numbers)) > RESET_FRACTION * abs(old)) & (old != 0))
        for length in range(1, MAX_GLITCH_NUMBERS + 1):
            before = jumps[_returns(numbers, seconds, jumps, length)]
            for place in range(1, length + 1):
                is_glitch[before + place] |= _is_odd_one(numbers, before, length, place)
    ends = np.cumsum([REACH + len(each) for each in series])
    return [is_glitch[end - len(each) : end] for each, end in zip(series, ends, strict=True)]


def _joined(series: Sequence[Numbers]) -> Numbers:
    """Put all series into one array. NaNs keep them apart, because each comparison with a NaN is false."""
    gap = np.full(REACH, np.nan)
    return np.concatenate([gap, *(part for each in series for part in (each, gap))])


def _returns(numbers: Numbers, seconds: Numbers, before: Indexes, length: int) -> Flags:
    """Return which of the indexes *before* are followed by a dip or a spike of *length* numbers."""
    after = before + length + 1
    old = numbers[before]
    new = numbers[after]
    run = np.array([numbers[before + place] for place in range(1, length + 1)])
    distance = abs(run - old).min(axis=0)
    change = abs(new - old)
    step_beside = np.fmin(abs(old - numbers[before - 1]), abs(numbers[after + 1] - new))
    huge = HUGE_STEPS * np.fmax(change, step_beside)

    is_back = (distance > np.maximum(change, RESET_FRACTION * abs(old))) & ~falls_far(old, new)
    is_brief = seconds[after] - seconds[before + 1] <= BRIEF_SECONDS
    climbs_back = run[-1] - run[0] >= distance  # as after a real reset
    is_dip_or_spike = (falls_far(old, run[0]) | falls_far(run[-1], new)) & ~climbs_back
    goes_both_ways = (run.min(axis=0) < old) & (old < run.max(axis=0))
    has_huge_spike = run.max(axis=0) - old > huge
    has_shape = np.where(goes_both_ways, has_huge_spike, is_dip_or_spike)
    return np.asarray(is_back & (is_brief | (distance > huge)) & has_shape)


def _is_odd_one(numbers: Numbers, before: Indexes, length: int, place: int) -> Flags:
    """Between two glitches, the good numbers look like a glitch too. The neighbours outside the run vote."""
    old = numbers[before]
    own = numbers[before + place]
    outside = (*range(place - REACH, 0), *range(length + 2, place + REACH + 1))
    others = np.array([numbers[before + offset] for offset in outside])
    votes = np.nansum(np.sign(abs(others - own) - abs(others - old)), axis=0)
    return np.asarray((own == 0) | (votes >= 0))

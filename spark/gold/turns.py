"""Find the steps between meters that share a series, and whose readings are too close for a far fall.

Such numbers lie on a few *tracks*. A number continues a track if it is equal to an earlier number, or above
it by much less than the smallest fall. A meter that runs backwards, and a noisy gauge, leave no such tracks.
Only earlier numbers judge a step, so that no interval without a far step depends on a later one.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from spark.gold.glitches import REACH, Flags, Numbers, falls_far

LOOKBACK = 2 * REACH  # the earlier numbers that judge a step
MAX_TRACKS = 4
MIN_RETURNS = 3  # falls back to a track; one meter may dip twice
TRACK_FACTOR = 10  # a fall is this much larger than the rises on a track
MIN_IDLE_FRACTION = 0.01  # where no track rises, a smaller fall is the flicker of one meter
MIN_IDLE_FALL = 1.0  # the same, in the meter's unit


def find_turns(series: Sequence[Numbers]) -> list[Flags]:
    """Return which numbers of each series are on another track than the number before."""
    gap = np.full(LOOKBACK, np.nan)  # each comparison with a NaN is false
    numbers = np.concatenate([gap, *(part for each in series for part in (each, gap)), gap])
    is_turn = np.zeros(len(numbers), dtype=bool)
    with np.errstate(all="ignore"):  # the differences of extreme numbers overflow
        old = numbers[:-1]
        new = numbers[1:]
        falls = np.where((new < old) & ~falls_far(old, new), old - new, np.inf)
        # Column i of these views begins at the number i.
        recent_falls = sliding_window_view(falls, LOOKBACK).T
        windows = sliding_window_view(numbers, LOOKBACK + 1).T
        has_falls = np.isfinite(recent_falls).sum(axis=0) >= MIN_RETURNS
        starts = np.flatnonzero(has_falls & ~np.isnan(windows[-1]))
        is_turn[starts + LOOKBACK] = _ends_in_turn(windows.take(starts, 1), recent_falls.take(starts, 1))
    ends = np.cumsum([LOOKBACK + len(each) for each in series])
    return [is_turn[end - len(each) : end] for each, end in zip(series, ends, strict=True)]


def _ends_in_turn(windows: Numbers, falls: Numbers) -> Flags:
    """Each column of *falls* has the small falls of a column of *windows*, and infinity for other steps."""
    least_fall = falls.min(axis=0)
    most_rise = least_fall / TRACK_FACTOR
    continues = np.zeros(windows.shape, dtype=bool)
    has_risen = np.zeros(len(most_rise), dtype=bool)
    for distance in range(1, LOOKBACK + 1):
        rises = windows[distance:] - windows[:-distance]
        is_on_track = (rises >= 0) & (rises <= most_rise)
        continues[distance:] |= is_on_track
        has_risen |= (is_on_track & (rises > 0)).any(axis=0)
    tracks = (~continues & ~np.isnan(windows)).sum(axis=0)
    returns = (continues[1:] & np.isfinite(falls)).sum(axis=0)
    is_no_flicker = least_fall > np.maximum(MIN_IDLE_FRACTION * abs(windows[-1]), MIN_IDLE_FALL)
    has_tracks = (tracks <= MAX_TRACKS) & (returns >= MIN_RETURNS) & (has_risen | is_no_flicker)
    return np.asarray(has_tracks & (abs(windows[-1] - windows[-2]) > most_rise))

"""SQL for the increase of a meter, over arrays of `struct<number, second>` in the order of their time.

A *glitch* is a run of a few numbers far from the one before, after which the meter goes on from where it was.
A daily counter can look the same, so the run must also be brief, or huge compared with the steps around it.
Glitches are left out. Of the remaining steps, a far fall is a reset to zero. Each number is judged by a fixed
count of its neighbours, so the cost is linear, and a late reading changes only the increases near it.
"""

from __future__ import annotations

RESET_FRACTION = 0.1  # a smaller fall is rounding, a correction, or a reading out of order
MAX_GLITCH_NUMBERS = 5
BRIEF_SECONDS = 1200  # from the first number of a run to the one after it
HUGE_STEPS = 100
REACH = MAX_GLITCH_NUMBERS + 1  # the neighbours on each side that judge a number
CONTEXT = 2 * REACH  # an increase may start before a glitch, at a number that must be judged too


def head(numbers: str) -> str:
    return f"slice({numbers}, 1, {CONTEXT})"


def tail(numbers: str) -> str:
    return f"reverse({head(f'reverse({numbers})')})"


def ends(numbers: str) -> str:
    """Return SQL for as much of *numbers* as the increases before and after them depend on."""
    return f"if(size({numbers}) > {2 * CONTEXT}, concat({head(numbers)}, {tail(numbers)}), {numbers})"


def is_calm(numbers: str) -> str:
    """Return SQL for a quick test that no number is far below an earlier one."""
    numbers = f"({numbers}).number"
    least, most = f"array_min({numbers})", f"array_max({numbers})"
    is_level = f"{most} - {least} <= {RESET_FRACTION} * least(abs({least}), abs({most}))"
    return f"({numbers} = sort_array({numbers}) OR {is_level})"


def increase(numbers: str, first: str, last: str) -> str:
    """Return SQL for the sum of the steps into the indexes *first* to *last* of the column *numbers*."""
    # The search is the costly part, so go further back only if the number before *first* is a glitch.
    near = f"sequence({first} - {REACH}, {last} - 1)"
    far = f"sequence(least({first} - {REACH} - 1, 0), {first} - {REACH} - 1)"
    is_needed = f"starts[0] = {first} - {REACH} OR array_contains(found, {first} - 1)"
    search = f"(found, starts) -> if({is_needed}, concat(found, {_glitches(numbers)}), found)"
    glitches = f"aggregate(array({near}, {far}), CAST(array() AS array<int>), {search})"
    step = _step("done.number", "v[k]")
    add = f"named_struct('number', v[k], 'total', done.total + if(k < {first}, 0, {step}))"
    start = "named_struct('number', double(NULL), 'total', 0D)"
    total = f"aggregate(array_except(sequence(0, {last}), {glitches}), {start}, (done, k) -> {add}).total"
    return f"transform(array({numbers}.number), v -> {total})[0]"


def _falls_far(earlier: str, later: str) -> str:
    return f"{earlier} - {later} > {RESET_FRACTION} * abs({earlier})"


def _step(earlier: str, later: str) -> str:
    is_reset = f"{_falls_far(earlier, later)} AND {later} >= 0"  # a net meter can go on below zero
    return f"if({is_reset}, {later}, {later} - coalesce({earlier}, {later}))"


def _glitches(numbers: str) -> str:
    """Return SQL for the indexes of the glitches that follow one of the indexes `starts`.

    `v` has the plain numbers. A run lies between the indexes `a` and `b`, and the cheapest tests come first.
    """
    old, new, first, last = "v[a]", "v[b]", "v[a + 1]", "v[b - 1]"
    inside = "sequence(a + 1, b - 1)"
    change = f"abs({new} - {old})"
    before, after = f"abs({old} - get(v, a - 1))", f"abs(get(v, b + 1) - {new})"
    huge = f"{HUGE_STEPS} * greatest({change}, least({before}, {after}))"
    is_mixed = f"exists({inside}, r -> if({first} > {old}, v[r] < {old}, v[r] > {old}))"
    is_brief = f"{numbers}[b].second - {numbers}[a + 1].second <= {BRIEF_SECONDS}"

    def is_beyond(distance: str) -> str:
        return f"forall({inside}, r -> abs(v[r] - {old}) > {distance})"

    is_dip_or_spike = (
        f"({_falls_far(old, first)} OR {_falls_far(last, new)}) AND "
        + is_beyond(f"{last} - {first}")  # after a real reset, the meter climbs back in small steps
    )
    conditions = (
        f"NOT {_falls_far(old, new)}",
        f"abs({first} - {old}) > {change}",
        is_beyond(f"greatest({change}, {RESET_FRACTION} * abs({old}))"),
        f"({is_brief} OR {is_beyond(huge)})",
        f"if({is_mixed}, exists({inside}, r -> v[r] - {old} > {huge}), {is_dip_or_spike})",
    )
    ends = f"filter(sequence(a + 2, least(a + {REACH}, size(v) - 1)), b -> {' AND '.join(conditions)})"
    # Between two glitches, the good numbers look like a glitch too. The other neighbours decide which are.
    neighbours = f"sequence(greatest(i - {REACH}, 0), least(i + {REACH}, size(v) - 1))"
    vote = f"if(j BETWEEN a AND b, 0D, sign(abs(v[j] - v[i]) - abs(v[j] - {old})))"
    is_confirmed = f"v[i] = 0 OR aggregate({neighbours}, 0D, (votes, j) -> votes + {vote}) >= 0"
    indexes = f"flatten(transform({ends}, b -> filter({inside}, i -> {is_confirmed})))"
    # A rise from zero and back is one cycle of a meter that is reset often.
    leaves = f"{old} != 0 AND abs({first} - {old}) > {RESET_FRACTION} * abs({old})"
    starts = f"filter(starts, a -> if(a BETWEEN 0 AND size(v) - 3, {leaves}, false))"
    return f"flatten(transform({starts}, a -> {indexes}))"

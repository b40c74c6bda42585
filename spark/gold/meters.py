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
    is_glitch = _is_glitch(numbers)
    # Judging a number is the costly part, so go back only to the nearest one that counts.
    go_back = f"(found, i) -> if(found >= 0 OR {is_glitch}, found, i)"
    previous = f"aggregate(sequence(greatest({first} - 1, 0), 0), -1, {go_back})"
    indexes = f"concat(array({previous}), filter(sequence({first}, {last}), i -> NOT {is_glitch}))"
    number = f"{numbers}[k].number"
    step = _step("done.number", number)
    add = f"named_struct('number', {number}, 'total', done.total + if(k < {first}, 0, {step}))"
    start = "named_struct('number', double(NULL), 'total', 0D)"
    return f"aggregate({indexes}, {start}, (done, k) -> {add}).total"


def _falls_far(earlier: str, later: str) -> str:
    return f"{earlier} - {later} > {RESET_FRACTION} * abs({earlier})"


def _step(earlier: str, later: str) -> str:
    is_reset = f"{_falls_far(earlier, later)} AND {later} >= 0"  # a net meter can go on below zero
    return f"if({is_reset}, {later}, {later} - coalesce({earlier}, {later}))"


def _is_glitch(numbers: str) -> str:
    """Return SQL that seeks a glitch around the index `i`, between the indexes `a` and `b`."""
    own, old, new, first, last = (f"{numbers}[{index}].number" for index in ("i", "a", "b", "a + 1", "b - 1"))
    run = f"slice({numbers}, a + 2, b - a - 1).number"
    before = f"abs({old} - get({numbers}, a - 1).number)"
    after = f"abs(get({numbers}, b + 1).number - {new})"
    huge = f"{HUGE_STEPS} * greatest(abs({new} - {old}), least({before}, {after}))"
    is_mixed = f"array_min({run}) < {old} AND array_max({run}) > {old}"
    is_brief = f"{numbers}[b].second - {numbers}[a + 1].second <= {BRIEF_SECONDS}"
    least_distance = f"""greatest(
        {RESET_FRACTION} * abs({old}), abs({new} - {old}), if({is_brief}, 0, {huge}),
        if({is_mixed}, 0, {last} - {first}))"""  # after a real reset, the meter climbs back in small steps
    # Between two glitches, the good numbers look like a glitch too. The other neighbours decide which are.
    neighbours = f"sequence(greatest(i - {REACH}, 0), least(i + {REACH}, size({numbers}) - 1))"
    other = f"{numbers}[j].number"
    vote = f"if(j BETWEEN a AND b, 0D, sign(abs({other} - {own}) - abs({other} - {old})))"
    falls_far = f"{_falls_far(old, first)} OR {_falls_far(last, new)}"
    conditions = (
        f"abs({own} - {old}) > abs({new} - {old})",  # a quick part of the test of the whole run below
        f"NOT {_falls_far(old, new)}",
        f"forall({run}, each -> abs(each - {old}) > {least_distance})",
        f"if({is_mixed}, array_max({run}) - {old} > {huge}, {falls_far})",
        f"({own} = 0 OR aggregate({neighbours}, 0D, (votes, j) -> votes + {vote}) >= 0)",
    )
    # A rise from zero and back is one cycle of a meter that is reset often.
    is_away = f"{old} != 0 AND abs({own} - {old}) > {RESET_FRACTION} * abs({old})"
    returns = (
        f"exists(sequence(i + 1, least(a + {REACH}, size({numbers}) - 1)), b -> {' AND '.join(conditions)})"
    )
    starts = f"sequence(greatest(i - {MAX_GLITCH_NUMBERS}, 0), i - 1)"
    return f"if(i IN (0, size({numbers}) - 1), false, exists({starts}, a -> {is_away} AND {returns}))"

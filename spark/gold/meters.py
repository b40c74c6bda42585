"""SQL for the increase of a meter, over arrays of `struct<number, second>` in the order of their time.

The column `meter` has the kind that a rule has declared:

| `meter` | Ignored                 | A far fall      | A small fall    |
| ------- | ----------------------- | --------------- | --------------- |
| total   | zeros and lone outliers | adds nothing    | adds nothing    |
| counter | nothing                 | a reset to zero | a negative step |
| null    | glitches                | a reset to zero | a negative step |

A gauge has no increase. A *glitch* is a run of a few numbers far from the one before, after which the meter
goes on from where it was. A daily counter can look the same, so the run must also be brief, or huge compared
with the steps around it. Each number is judged by a fixed count of its neighbours, so the cost is linear, and
a late reading changes only the increases near it.

A step is *assumed* if it is right only for a meter that has really started again: a reset, or a rise from
near zero. The assumed step of a total is a far fall, which counts as consumption if the total jumps back.
"""

from __future__ import annotations

RESET_FRACTION = 0.1  # a smaller fall is rounding, a correction, or a reading out of order
MAX_GLITCH_NUMBERS = 5
BRIEF_SECONDS = 1200  # from the first number of a run to the one after it
HUGE_STEPS = 100
REACH = MAX_GLITCH_NUMBERS + 1  # the neighbours on each side that judge a number
CONTEXT = 2 * REACH  # an increase may start before a glitch, at a number that must be judged too
IS_TOTAL = "meter <=> 'total'"
IS_GAUGE = "meter <=> 'gauge'"
# The fields that `steps` returns, and their values if there is no step.
NO_STEPS = {
    "increase": "0D",
    "assumed_resets": "0L",
    "ignored_readings": "0L",
    "assumed_step": "double(NULL)",  # the largest
    "steady_increase": "0D",  # without the assumed steps
    "small_falls": "0D",  # their sum
}
# Aggregates that give the evidence of a day from its intervals, and of a series from its days.
EVIDENCE = (
    *(
        f"sum({name}) AS {name}"
        for name in ("assumed_resets", "ignored_readings", "steady_increase", "small_falls")
    ),
    "max(assumed) AS assumed",
    "max(usual_step) AS usual_step",
)
# A series that falls about as much as it rises is no meter, so its increase needs no warning.
IS_DOUBTFUL = f"""CASE
    WHEN {IS_GAUGE} THEN false
    WHEN assumed.is_fall THEN usual_step >= {1 - RESET_FRACTION} * assumed.step
    ELSE usual_step < {RESET_FRACTION} * assumed.step
        AND small_falls < {RESET_FRACTION} * steady_increase END"""


def head(numbers: str) -> str:
    return f"slice({numbers}, 1, {CONTEXT})"


def tail(numbers: str) -> str:
    return f"reverse({head(f'reverse({numbers})')})"


def ends(numbers: str) -> str:
    """Return SQL for as much of *numbers* as the increases before and after them depend on."""
    return f"if(size({numbers}) > {2 * CONTEXT}, concat({head(numbers)}, {tail(numbers)}), {numbers})"


def is_calm(numbers: str) -> str:
    """Return SQL for a quick test that no number is ignored, and that each step is a plain difference."""
    numbers = f"({numbers}).number"
    least, most = f"array_min({numbers})", f"array_max({numbers})"
    is_level = f"{most} - {least} <= {RESET_FRACTION} * least(abs({least}), abs({most}))"
    is_rising = f"{least} >= {RESET_FRACTION} * {most} AND {numbers} = sort_array({numbers})"
    return f"({IS_GAUGE} OR {is_level} AND NOT {IS_TOTAL} OR {is_rising})"


def steps(numbers: str, first: str, last: str) -> str:
    """Return SQL for a struct that sums up the steps into the indexes *first* to *last* of *numbers*."""
    # The search is the costly part, so go further back only if the number before *first* is a glitch.
    near = f"sequence({first} - {REACH}, {last} - 1)"
    far = f"sequence(least({first} - {REACH} - 1, 0), {first} - {REACH} - 1)"
    is_needed = f"meter IS NULL AND (starts[0] = {first} - {REACH} OR array_contains(found, {first} - 1))"
    search = f"(found, starts) -> if({is_needed}, concat(found, {_glitches(numbers)}), found)"
    glitches = f"aggregate(array({near}, {far}), CAST(array() AS array<int>), {search})"
    kept = f"array_except(sequence(0, {last}), {glitches})"
    cases = f"""CASE
        WHEN {is_calm(numbers)} THEN {_calm_steps(first, last)}
        WHEN {IS_TOTAL} THEN {_total_steps(first, last)}
        ELSE {_let("kept", kept, _counter_steps(first, last))} END"""
    return _let("v", f"{numbers}.number", cases)


def struct_of(**fields: str) -> str:
    """Return SQL for a result of `steps`."""
    return f"struct({', '.join(f'{sql} AS {name}' for name, sql in (NO_STEPS | fields).items())})"


def _let(name: str, value: str, body: str) -> str:
    return f"transform(array({value}), {name} -> {body})[0]"


def _sum(items: str, term: str) -> str:
    return f"aggregate({items}, 0D, (total, each) -> total + {term})"


def _falls_far(earlier: str, later: str) -> str:
    return f"{earlier} - {later} > {RESET_FRACTION} * abs({earlier})"


def _calm_steps(first: str, last: str) -> str:
    increase = f"v[{last}] - v[greatest({first} - 1, 0)]"
    falls = _sum(f"sequence({first}, {last})", "greatest(get(v, each - 1) - v[each], 0D)")
    return struct_of(increase=increase, steady_increase=increase, small_falls=falls)


def _total_steps(first: str, last: str) -> str:
    """The numbers have zeros only where they were decoded before the total was declared."""
    before, after = "get(v, k - 1)", "get(v, k + 1)"
    is_outlier = f"{before} != 0 AND {before} <= {after} AND (own < {before} OR own > {after})"
    levels = f"transform(v, (own, k) -> CASE WHEN {is_outlier} THEN {before} WHEN own != 0 THEN own END)"
    old, new = "get(levels, each - 1)", "levels[each]"
    indexes = f"sequence({first}, {last})"
    increase = _sum(indexes, f"greatest({new} - {old}, 0D)")
    far_fall = f"if({_falls_far(old, new)}, {old} - {new}, NULL)"
    result = struct_of(
        increase=increase,
        steady_increase=increase,
        ignored_readings=f"bigint(size(filter({indexes}, each -> {new} != v[each])))",
        assumed_step=f"array_max(transform({indexes}, each -> {far_fall}))",
    )
    return _let("levels", levels, result)


def _counter_steps(first: str, last: str) -> str:
    """`kept` has the indexes of `v` that are no glitches."""
    old, new = "done.number", "v[k]"
    is_reset = f"{_falls_far(old, new)} AND {new} >= 0"  # a net meter can go on below zero

    def done(**changes: str) -> str:
        fields = {name: f"done.{name}" for name in NO_STEPS} | {
            "ignored_readings": "done.ignored_readings - 1"
        }
        return struct_of(**fields | changes, number=new)

    def assumed(step: str, **changes: str) -> str:
        largest = f"greatest(done.assumed_step, {step})"
        return done(increase=f"done.increase + {step}", assumed_step=largest, **changes)

    step = f"({new} - coalesce({old}, {new}))"
    steady = done(
        increase=f"done.increase + {step}",
        steady_increase=f"done.steady_increase + {step}",
        small_falls=f"done.small_falls - least({step}, 0D)",
    )
    add = f"""CASE
        WHEN {is_reset} THEN {assumed(new, assumed_resets="done.assumed_resets + if(meter IS NULL, 1L, 0L)")}
        WHEN abs({old}) < {RESET_FRACTION} * {new} THEN {assumed(step)}
        ELSE {steady} END"""
    previous = f"v[array_max(filter(kept, k -> k < {first}))]"
    start = struct_of(ignored_readings=f"{last} + 1L - {first}", number=previous)
    result = struct_of(**{name: f"done.{name}" for name in NO_STEPS})
    return f"aggregate(filter(kept, k -> k >= {first}), {start}, (done, k) -> {add}, done -> {result})"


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

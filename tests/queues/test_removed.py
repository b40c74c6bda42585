"""The list of removed records answers as a plain set would."""

from hypothesis import given
from hypothesis import strategies as st

from broker.queues.storage.removed import Gaps, Removed, decode_removed

NUMBERS = st.integers(1, 30)


@given(st.lists(NUMBERS, unique=True), NUMBERS, NUMBERS, st.integers(0, 10))
def test_gaps_match_a_set(numbers, floor, start, steps):
    gaps = Gaps()
    for number in numbers:
        gaps = gaps.adding([(number, number + 1)], min(floor, start - 1))
    gaps = decode_removed(Removed(gaps, gaps).encode()).positions
    kept = [number for number in range(start, 60) if number not in numbers]
    assert [number for number in range(start, 60) if number not in gaps] == kept
    assert gaps.advance(start, steps) == kept[steps]
    assert gaps.count_outside(start, kept[steps]) == steps
    assert gaps.last_before(kept[steps + 1]) == kept[steps]

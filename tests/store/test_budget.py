"""ByteBudget: how many bytes the whole process may hold."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.store.budget import CLIENT_RESERVE_BYTES, SMALL_MESSAGE_BYTES, ByteBudget
from broker.store.order import Action


@pytest.mark.parametrize(
    ("used", "size", "fits"),
    [(0, 0, True), (0, 10, True), (0, 11, False), (9, 1, True), (9, 2, False), (10, 0, True)],
)
def test_try_reserve_agrees_with_has_room_and_a_refusal_reserves_nothing(
    used: int, size: int, fits: bool
) -> None:
    budget = ByteBudget(10)
    assert budget.try_reserve(used)
    assert budget.has_room(size) is fits
    assert budget.used == used, "asking takes nothing"
    assert budget.try_reserve(size) is fits
    assert budget.used == (used + size if fits else used)


def test_reserve_can_exceed_the_maximum() -> None:
    budget = ByteBudget(10)
    budget.reserve(25)
    is_full = not budget.allows(Action.LARGE_PACKET)
    assert (budget.used, is_full, budget.has_room(0), budget.try_reserve(0)) == (
        25,
        True,
        False,
        False,
    )
    budget.release(16)
    assert (budget.used, not budget.allows(Action.LARGE_PACKET), budget.try_reserve(1)) == (9, False, True)
    assert not budget.allows(Action.LARGE_PACKET)


@pytest.mark.parametrize(
    ("used", "low", "scarce", "spent"),
    [(699, False, False, False), (700, True, False, False), (749, True, False, False),
     (750, True, True, False), (799, True, True, False), (800, True, True, True), (900, True, True, True)],
)  # fmt: skip
def test_least_important_actions_are_refused_first(used: int, low: bool, scarce: bool, spent: bool) -> None:
    budget = ByteBudget(800)
    budget.reserve(used)
    actions = (Action.KEEP_QOS_0, Action.NEW_SESSION, Action.LARGE_PACKET)
    assert [not budget.allows(action) for action in actions] == [low, scarce, spent]


@pytest.mark.parametrize(
    ("used", "size", "held", "taken"),
    [
        pytest.param(80_000, 9_000, CLIENT_RESERVE_BYTES, True, id="an eighth for who holds little"),
        pytest.param(80_000, 9_000, CLIENT_RESERVE_BYTES + 1, False, id="none for who holds much"),
        pytest.param(85_000, 6_000, 1, False, id="no more than an eighth"),
        pytest.param(85_000, SMALL_MESSAGE_BYTES, 0, True, id="but a little more for who holds nothing"),
        pytest.param(900_000, SMALL_MESSAGE_BYTES, 0, True, id="whatever others hold"),
        pytest.param(900_000, SMALL_MESSAGE_BYTES + 1, 0, False, id="and no large message"),
        pytest.param(900_000, 1, 1, False, id="and only one"),
    ],
)
def test_only_a_small_backlog_may_overdraw_the_budget(used: int, size: int, held: int, taken: bool) -> None:
    budget = ByteBudget(80_000)
    budget.reserve(used)
    assert budget.try_overdraw(size, held) is taken
    assert budget.used == used + taken * size


@pytest.mark.parametrize("maximum", [1, 7, 15, 17])
def test_empty_budget_allows_every_action_however_small(maximum: int) -> None:
    budget = ByteBudget(maximum)
    assert all(map(budget.allows, Action))


@given(st.lists(st.tuples(st.sampled_from(["try_reserve", "reserve"]), st.integers(0, 40)), max_size=30))
def test_releasing_all_reservations_empties_the_budget(steps: list[tuple[str, int]]) -> None:
    budget, taken = ByteBudget(100), []
    for method, size in steps:
        if getattr(budget, method)(size) is not False:
            taken.append(size)
        assert budget.used == sum(taken)
        assert budget.allows(Action.LARGE_PACKET) is (sum(taken) < 100)
    for size in taken:
        budget.release(size)
    assert budget.used == 0

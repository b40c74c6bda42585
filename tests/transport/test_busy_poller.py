"""BusyPoller polls as long as that pays, and its cost is bounded when it does not."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from itertools import cycle, repeat

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker import Broker, Capacity, Config
from broker.transport.busy_poller import (
    MAX_CREDIT,
    MAX_POLLING_SECONDS,
    MAX_TRIAL_GAP,
    MIN_TRIAL_GAP,
    SHORT_SLEEP_SECONDS,
    TRIAL_CREDIT,
    BusyPoller,
)

LASTS = 40e-6
GLANCE = 1e-6  # seconds that one look at the epoll takes
LATE = 1.5 * LASTS  # in time for a trial
NEVER = 1.0


class World:
    """Something comes so many seconds after all was done, by turns; time passes only while somebody looks."""

    def __init__(self, lasts: float = LASTS) -> None:
        self.now = 100.0
        self.poller = BusyPoller(lasts, lambda: self.now)
        self.looked = 0.0
        self.sleeps = 0

    def answer(self, after: float, asleep: float | None = None, anew: bool = False) -> bool:
        """Something comes *after* so long, or *asleep* if nobody looks then; whether it was found by a look.

        *anew*: the loop had its turn before.
        """
        if anew:
            self.poller.record_wakeup()
        comes, begun = self.now + after, self.now

        def find() -> list[str]:
            self.now += GLANCE
            return ["it"] if self.now >= comes else []

        found = self.poller.poll(find)
        self.looked += self.now - begun
        if not found:
            self.sleeps += 1
            self.now = max(self.now, begun + (after if asleep is None else asleep))
            self.poller.record_wakeup()
        return list(found) == ["it"]

    def until_trial(self, after: float = LATE) -> int:
        """How often it slept a short while before it looked."""
        for count in range(10 * MAX_TRIAL_GAP):
            before = self.looked
            self.answer(after)
            if self.looked > before:
                return count
        raise AssertionError("it never looks")


def test_polling_never_starts_without_short_sleeps() -> None:
    world = World()
    assert not any(world.answer(after) for after in repeat(SHORT_SLEEP_SECONDS * 1.01, 5 * MIN_TRIAL_GAP))
    assert world.looked == 0


@pytest.mark.parametrize(("lasts", "cores"), [(0.0, 2), (LASTS, 1), (LASTS, None)])
def test_polling_is_off_at_zero_or_on_a_single_core(
    lasts: float, cores: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "cpu_count", lambda: cores)
    world = World(lasts)
    assert not any(world.answer(LASTS / 2) for _ in range(5 * MIN_TRIAL_GAP))
    assert world.looked == 0


def test_polling_starts_after_short_sleeps_and_continues_while_it_succeeds() -> None:
    world = World()
    assert world.until_trial(LASTS / 2) == MIN_TRIAL_GAP
    slept = world.sleeps
    assert all(world.answer(LASTS / 2, anew=True) for _ in range(100))
    assert world.sleeps == slept


def test_trial_allows_for_a_late_first_reply() -> None:
    """As long as we sleep others fall asleep, too: the first answer takes longer than those behind it."""
    world = World()
    for _ in range(MIN_TRIAL_GAP):
        assert not world.answer(LASTS / 2, asleep=3 * LASTS)
    assert world.answer(LATE), "a trial lasts longer"
    assert all(world.answer(LASTS / 2, anew=True) for _ in range(100))


def test_polling_stops_if_replies_are_always_late() -> None:
    world = World()
    world.until_trial(SHORT_SLEEP_SECONDS * 0.9)
    looked = world.looked
    for _ in range(TRIAL_CREDIT - 1):
        world.answer(SHORT_SLEEP_SECONDS * 0.9)
    assert world.looked == pytest.approx(looked * TRIAL_CREDIT, rel=0.05)
    before = world.looked
    world.answer(SHORT_SLEEP_SECONDS * 0.9)
    assert world.looked == before


def test_failed_trials_back_off_until_one_succeeds() -> None:
    world, pauses = World(), list[int]()
    for _ in range(10):
        pauses.append(world.until_trial(SHORT_SLEEP_SECONDS * 0.9))
        for _ in range(TRIAL_CREDIT - 1):
            world.answer(SHORT_SLEEP_SECONDS * 0.9)
    doubled = [min(MIN_TRIAL_GAP << number, MAX_TRIAL_GAP) for number in range(10)]
    assert pauses == [count - (number > 0) for number, count in enumerate(doubled)]
    for _ in range(world.until_trial(LASTS / 2) + MAX_CREDIT):
        world.answer(LASTS / 2)
    for _ in range(MAX_CREDIT):
        world.answer(SHORT_SLEEP_SECONDS * 0.9)
    assert world.until_trial(SHORT_SLEEP_SECONDS * 0.9) < 2 * MIN_TRIAL_GAP


def test_established_polling_tolerates_a_few_late_replies() -> None:
    world = World()
    world.until_trial(LASTS / 2)
    assert all(world.answer(LASTS / 2, anew=True) for _ in range(2 * MAX_CREDIT))
    for _ in range(MAX_CREDIT - TRIAL_CREDIT - 1):
        assert not world.answer(LATE), "no trial, and so no longer than in ordinary times"
    assert world.answer(LASTS / 2)
    before = world.looked
    assert not world.answer(NEVER)
    assert world.looked - before == pytest.approx(LASTS, rel=0.1)


def test_polling_credit_is_capped() -> None:
    world = World()
    world.until_trial(LASTS / 2)
    for _ in range(100 * MAX_CREDIT):
        world.answer(LASTS / 2, anew=True)
    for _ in range(MAX_CREDIT):
        assert not world.answer(NEVER)
    looked = world.looked
    world.answer(NEVER)
    assert world.looked == looked


@pytest.mark.parametrize("lasts", [0.0, 30e-6])
def test_stay_awake_sets_the_polling_time(lasts: float) -> None:
    broker, world = Broker(Config(capacity=Capacity(stay_awake=lasts))), World()
    world.poller = broker._mqtt_server.loop_iteration.busy_poller
    world.poller._monotonic = lambda: world.now  # with the real clock, any short pause would end the polling
    world.poller._credit = TRIAL_CREDIT
    assert world.answer(0, anew=True) == bool(lasts)
    before = world.looked
    assert not world.answer(NEVER)
    assert lasts <= round(world.looked - before, 9) <= lasts + 2 * GLANCE


def gaps(pattern: list[float]) -> Iterator[float]:
    return cycle(pattern)


@settings(deadline=None, max_examples=30)
@given(pattern=st.lists(st.floats(2.1 * LASTS, 5 * SHORT_SLEEP_SECONDS), min_size=1, max_size=6))
def test_useless_polling_takes_at_most_one_percent_of_the_time(pattern: list[float]) -> None:
    world, come = World(), gaps(pattern)
    for _ in range(2 * MAX_TRIAL_GAP):
        world.answer(next(come))
    world.looked, begun = 0.0, world.now
    for _ in range(10 * MAX_TRIAL_GAP):
        world.answer(next(come))
    assert world.looked <= 0.01 * (world.now - begun)


def test_polling_yields_to_the_loop_after_its_time_limit() -> None:
    world = World()
    world.until_trial(LASTS / 2)
    for _ in range(3):
        begun = world.now
        while world.answer(LASTS / 2):
            assert world.now - begun <= MAX_POLLING_SECONDS + LASTS
        assert world.now - begun >= MAX_POLLING_SECONDS


def test_inactive_poller_returns_nothing_without_polling() -> None:
    poller, now = BusyPoller(LASTS, iter(range(1000)).__next__), list[int]()
    assert list(poller.poll(lambda: now)) == [], "nobody is asked: it may sleep"

    def asked() -> Callable[[], list[int]]:
        raise AssertionError

    assert list(poller.poll(asked)) == []  # type: ignore[arg-type]

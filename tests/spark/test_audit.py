"""The books of the audit, without a JVM: what makes them red, and which offsets are missing."""

from __future__ import annotations

from dataclasses import asdict

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spark.gold.audit import BITS, Account, merged


def block(*offsets, number=0, **more):
    """Return the account of a row of gold/blocks."""
    bits = sum(1 << (offset - number * BITS) for offset in set(offsets)).to_bytes(BITS // 8, "little")
    row = {"node": "n", "epoch": 1, "block": number, "bits": bits, "rows": len(offsets)}
    return Account.of_block("messages", row | {"gap_markers": 0, "lost": 0, "deleted": 0} | more)


def bad(offset, lost=1, absent=False):
    row = {"kind": "messages", "node": "n", "epoch": 1, "offset": offset, "lost": lost, "is_absent": absent}
    return Account.of_bad_line(row)


def one(*accounts, deleted_before=(0, 0)):
    [account] = merged(accounts)
    return account.report(deleted_before)


GREEN = [
    pytest.param([block(0, 1, 2)], [], id="all there"),
    pytest.param([block(5, 6)], [], id="the beginning was not kept"),
    pytest.param([block(0, 2)], [bad(1)], id="a line in quarantine"),
    pytest.param([block(0, 1)], [bad(2)], id="the last line in quarantine"),
    pytest.param([block(0, 1)], [bad(1, lost=0)], id="a line too many"),
    pytest.param([block(0, 1, gap_markers=1, lost=500)], [], id="the log had to drop, and says so"),
    pytest.param([block(BITS - 1), block(BITS, number=1)], [], id="two blocks"),
]
RED = [
    pytest.param([block(0, 2)], [], [(1, 1)], id="one missing"),
    pytest.param([block(0, 1, 5, 9)], [], [(2, 4), (6, 8)], id="ranges missing"),
    pytest.param([block(0, 1, rows=3)], [], [], id="one twice"),
    pytest.param([block(0, 9)], [bad(1, lost=8)], [(1, 8)], id="a rotten archive"),
    pytest.param([block(0, 2)], [bad(1, absent=True)], [(1, 1)], id="a hole in a segment"),
    pytest.param([block(0), block(3 * BITS, number=3)], [], [(1, 3 * BITS - 1)], id="whole blocks missing"),
    pytest.param([block(0, 1)], [bad(7)], [(2, 6)], id="missing before quarantine"),
]


@pytest.mark.parametrize(("blocks", "quarantine"), GREEN)
def test_green(blocks, quarantine):
    book = one(*blocks, *quarantine)
    assert (book["ok"], book["missing"], book["missing_ranges"]) == (True, 0, [])


@pytest.mark.parametrize(("blocks", "quarantine", "missing"), RED)
def test_red(blocks, quarantine, missing):
    book = one(*blocks, *quarantine)
    assert not book["ok"]
    assert [(each["first"], each["last"]) for each in book["missing_ranges"]] == missing
    assert book["missing"] == sum(last - first + 1 for first, last in missing)


def test_red_where_the_log_had_lost_records_before_they_were_read():
    assert not one(block(0, 1), Account("messages", "n", 1, lost_in_log=40))["ok"]


@pytest.mark.parametrize(("deleted_before", "missing"), [((1, 5), 3), ((1, 9), 0), ((2, 0), 0), ((0, 9), 6)])
def test_offsets_of_deleted_days_may_be_missing(deleted_before, missing):
    assert one(block(0, 1, 5, 9), deleted_before=deleted_before)["missing"] == missing


def test_nodes_and_epochs_have_their_own_books():
    found = merged([block(0, 1), block(0, 2, node="m"), block(7, epoch=2)])
    assert [(each.node, each.epoch, each.report()["ok"]) for each in found] == [
        ("m", 1, False),
        ("n", 1, True),
        ("n", 2, True),
    ]


@given(
    st.lists(
        st.lists(st.integers(0, 30) | st.just(BITS - 1), min_size=1, max_size=20), min_size=1, max_size=6
    )
)
def test_hours_add_up_also_when_they_are_stored(hours):
    every = [offset for offsets in hours for offset in offsets]
    book = one(*(asdict(block(*offsets)) for offsets in hours))
    assert (book["rows"], book["distinct"]) == (len(every), len(set(every)))
    assert book["missing"] == max(every) - min(every) + 1 - len(set(every))

"""Journal: what changes in one turn is one commit, and what comes to nothing is never written."""

from __future__ import annotations

import pytest

from broker.packet.message import Message
from broker.store.base import Fsync, Table
from tests.store.make import Bench, row_of, with_bench

# ---- group commit


@with_bench()
async def test_changes_of_one_loop_iteration_share_a_batch(bench: Bench) -> None:
    for number in range(100):
        bench.put(number)
    assert bench.writer.batch is None, "nothing is handed over before the turn ends"
    await bench.quiet()
    assert [len(batch) for batch in bench.store.batches] == [100]
    assert bench.journal.rows == 100


@with_bench()
async def test_changes_accumulate_while_the_writer_is_busy(bench: Bench) -> None:
    bench.put(1)
    await bench.turn()
    for number in range(2, 50):
        bench.put(number)
        await bench.turn()
    assert bench.stored() == {}
    await bench.quiet()
    assert [sorted(batch.rows[Table.SESSION]) for batch in bench.store.batches] == [[1], [*range(2, 50)]]
    assert [batch.number for batch in bench.store.batches] == [2, 3], "numbers grow by one"


@with_bench()
async def test_row_is_encoded_when_its_batch_closes(bench: Bench) -> None:
    source = ["early"]
    bench.journal.put(Table.SESSION, 1, lambda found: row_of(found[0]), source, new=True)
    source[0] = "late"
    await bench.turn()
    source[0] = "too late"
    await bench.quiet()
    assert bench.stored() == {1: "late"}


@with_bench()
async def test_row_added_and_deleted_in_one_batch_is_never_written(bench: Bench) -> None:
    commits = bench.journal.commits
    bench.put(1)
    bench.put(1, "again", new=False)
    number = bench.journal.require_commit(-1)
    bench.wait("a", number)
    bench.journal.delete(Table.SESSION, 1)
    await bench.turn()
    assert bench.writer.batch is None and bench.journal.commits == commits
    assert bench.told == [("a", "committed")], "nothing is left that could be waited for"
    assert (bench.journal.committed_batch, bench.journal.pending_batch) == (number, 0)


@with_bench()
async def test_cancelled_change_does_not_raise_the_fsync_level_of_the_next_batch(bench: Bench) -> None:
    bench.put(1)
    bench.journal.require_commit(-1)
    bench.journal.delete(Table.SESSION, 1)
    await bench.turn()
    bench.put(2)
    assert (await bench.commit()).fsync is Fsync.NEVER, "nobody waits for this one"


@with_bench()
async def test_waiter_for_a_cancelled_change_is_notified_when_the_writer_finishes(bench: Bench) -> None:
    bench.put(1)
    await bench.turn()
    bench.put(2)
    bench.wait("a", bench.journal.require_commit(-1))
    bench.journal.delete(Table.SESSION, 2)
    bench.writer.finish()
    assert bench.told == [("a", "committed")] and bench.writer.batch is None


@with_bench()
async def test_cancelled_change_is_left_out_of_its_batch(bench: Bench) -> None:
    bench.put(1)
    bench.put(2)
    bench.journal.delete(Table.SESSION, 1)
    assert (await bench.commit()).rows == {Table.SESSION: {2: row_of("x")}}


@with_bench()
async def test_row_being_written_is_deleted_by_the_next_batch(bench: Bench) -> None:
    bench.put(1)
    await bench.turn()
    bench.journal.delete(Table.SESSION, 1)
    await bench.quiet()
    assert [batch.rows for batch in bench.store.batches] == [
        {Table.SESSION: {1: row_of("x")}},
        {Table.SESSION: {1: None}},
    ]


@with_bench()
async def test_deleted_row_can_be_put_again(bench: Bench) -> None:
    bench.put(1)
    await bench.quiet()
    bench.journal.delete(Table.SESSION, 1)
    bench.put(1, "again", new=False)
    await bench.quiet()
    assert bench.stored() == {1: "again"}


def test_new_identifiers_exceed_the_stored_ones() -> None:
    journal = Bench().journal
    journal.mark_id_used(7)
    journal.mark_id_used(3)
    assert [journal.new_id(), journal.new_id()] == [8, 9]


# ---- messages, and how many hold them


def texts(bench: Bench) -> dict[int, str]:
    return {number: row.blobs[0].decode() for number, row in bench.store.rows[Table.MESSAGE].items()}


@with_bench()
async def test_shared_message_has_one_row(bench: Bench) -> None:
    message = Message("t", b"once", 1)
    number = bench.journal.add_reference(message)
    assert {bench.journal.add_reference(copy) for copy in (message, message.bare(), message.bare())} == {
        number
    }
    await bench.quiet()
    assert texts(bench) == {number: "once"}
    for _ in range(3):
        bench.journal.remove_reference(message)
    await bench.quiet()
    assert list(texts(bench).values()) == ["once"]
    bench.journal.remove_reference(message)
    await bench.quiet()
    assert texts(bench) == {}


@with_bench()
async def test_message_released_before_the_commit_is_not_written(bench: Bench) -> None:
    message = Message("t", b"x", 1)
    for _ in range(3):
        bench.journal.add_reference(message)
    for _ in range(3):
        bench.journal.remove_reference(message)
    await bench.turn()
    assert bench.writer.batch is None


@pytest.mark.parametrize("stored", [False, True])
@with_bench()
async def test_message_referenced_again_keeps_its_row(bench: Bench, stored: bool) -> None:
    """PUBREL: it leaves the publisher's session and enters the subscribers'."""
    message = Message("t", b"x", 2)
    number = bench.journal.add_reference(message)
    if stored:
        await bench.quiet()
        bench.store.batches.clear()
    bench.journal.remove_reference(message)
    assert bench.journal.add_reference(message) == number
    await bench.quiet()
    assert texts(bench) == {number: "x"}
    if stored:
        assert [batch.rows for batch in bench.store.batches if batch.rows] == [], "it is not written twice"
    bench.journal.remove_reference(message)
    await bench.quiet()
    assert texts(bench) == {}


@with_bench()
async def test_message_referenced_during_its_deletion_is_stored_again(bench: Bench) -> None:
    message = Message("t", b"x", 2)
    number = bench.journal.add_reference(message)
    await bench.quiet()
    bench.journal.remove_reference(message)
    await bench.turn()
    bench.journal.add_reference(message)
    await bench.quiet()
    assert texts(bench) == {number: "x"}


@with_bench()
async def test_message_referenced_during_a_failed_deletion_can_still_be_deleted(bench: Bench) -> None:
    message = Message("t", b"x", 2)
    bench.journal.add_reference(message)
    await bench.quiet()
    bench.journal.remove_reference(message)
    await bench.turn()
    bench.journal.add_reference(message)
    bench.store.fail()
    bench.writer.finish()
    bench.store.mend()
    bench.journal.remove_reference(message)
    await bench.quiet()
    assert texts(bench) == {}


@pytest.mark.parametrize("fails", [False, True])
@with_bench()
async def test_repeatedly_released_and_referenced_message_keeps_its_row(bench: Bench, fails: bool) -> None:
    message = Message("t", b"x", 1)
    number = bench.journal.add_reference(message)
    if fails:
        await bench.commit(fail=True)
    for _ in range(3):
        bench.journal.remove_reference(message)
        bench.journal.add_reference(message)
    await bench.quiet()
    assert texts(bench) == {number: "x"}


@with_bench()
async def test_a_copy_with_other_fields_is_another_message(bench: Bench) -> None:
    message = Message("t", b"x", 1)
    number = bench.journal.add_reference(message)
    other = bench.journal.add_reference(message.with_(payload=b"y"))
    await bench.quiet()
    assert texts(bench) == {number: "x", other: "y"}


@with_bench()
async def test_message_from_another_journal_is_stored_again(bench: Bench) -> None:
    """A hook keeps the objects that it was given, and outlives a broker."""
    message = Message("t", b"x", 1)
    Bench().journal.add_reference(message)
    number = bench.journal.add_reference(message)
    await bench.quiet()
    assert texts(bench) == {number: "x"}

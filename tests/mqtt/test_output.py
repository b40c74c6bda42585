"""OutputQueue: one write a turn, bounded while the socket takes nothing, and its bytes given back."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from broker.mqtt.client import Client
from broker.mqtt.output import FEED_COST_PER_ITERATION, FLUSH_THRESHOLD_BYTES, MAX_UNREAD_CONTROL_BYTES
from broker.store.base import parse_fsync_policy
from broker.store.journal import Journal
from tests.support.peer import Clock, run_async
from tests.support.sending import Sending
from tests.support.waiting import until
from tests.support.wire import turns

PENDING = 5  # bytes that `block` leaves in the connection


class Bench(Sending):
    """An OutputQueue over a Wire."""

    def __init__(self, **limits: Any) -> None:
        self.clock = Clock()
        journal = Journal(None, parse_fsync_policy("always", ()), self.clock)
        super().__init__(self.clock, journal, lambda *_: None, **limits)

    async def block(self, data: bytes = b"first") -> None:
        """The socket takes no more, and the write loop knows it."""
        self.wire.stuck = True
        self.output.put(data)
        await turns()
        assert self.output.blocked
        self.wire.sent()


@asynccontextmanager
async def running(**limits: Any) -> AsyncIterator[Bench]:
    """A Bench; whatever happened, it holds no bytes of the budget in the end; one write loop at most runs."""
    bench = Bench(**limits)
    try:
        yield bench
    finally:
        bench.end()


# ---- one write a turn


@run_async
async def test_packets_of_one_loop_iteration_share_one_write() -> None:
    async with running() as bench:
        for number in range(1000):
            bench.output.put(b"%d;" % number)
        assert bench.wire.writes == [], "put itself writes nothing"
        await turns(1)
        assert bench.wire.writes == [b"".join(b"%d;" % number for number in range(1000))]
        await turns()
        assert len(bench.wire.writes) == 1
        bench.output.put(b"next")
        await turns()
        assert bench.wire.writes[1:] == [b"next"]
        assert bench.stats.messages_sent == 1001
        assert bench.stats.bytes_sent == sum(map(len, bench.wire.writes))


@run_async
async def test_single_packet_is_written_unchanged() -> None:
    async with running() as bench:
        packet = b"x" * 1000
        bench.output.put(packet)
        await turns()
        assert bench.wire.writes[0] is packet, "the bytes that all subscribers share are not copied"


@run_async
async def test_a_long_burst_does_not_collect_without_bound() -> None:
    async with running() as bench:
        packet = b"x" * 1000
        for _ in range(3 * FLUSH_THRESHOLD_BYTES // len(packet)):
            bench.output.put(packet)
        sizes = [len(data) for data in bench.wire.writes]
        assert len(sizes) == 2 and all(
            FLUSH_THRESHOLD_BYTES < size <= FLUSH_THRESHOLD_BYTES + len(packet) for size in sizes
        )
        await turns()
        assert sum(map(len, bench.wire.writes)) == 3 * FLUSH_THRESHOLD_BYTES // len(packet) * len(packet)
        assert len(bench.wire.writes) == 3


@run_async
async def test_socket_slow_for_one_iteration_is_not_marked_blocked() -> None:
    async with running() as bench:
        bench.wire.stuck = True
        bench.output.put(b"a")
        await turns(1)
        bench.wire.let_go()
        bench.output.put(b"b")
        await turns()
        assert (bench.wire.sent(), bench.output.blocked, bench.times_resumed) == (b"ab", False, 0)


@run_async
async def test_flush_writes_pending_output_once() -> None:
    async with running() as bench:
        bench.output.put(b"a")
        bench.output.put(b"b")
        bench.output.flush()
        bench.output.flush()
        assert bench.wire.writes == [b"ab"]
        await turns()
        assert bench.wire.writes == [b"ab"]


# ---- a socket that takes no more


@run_async
async def test_blocked_output_is_buffered_until_the_socket_drains() -> None:
    async with running() as bench:
        await bench.block()
        for number in range(10):
            bench.output.put(b"%d" % number)
        await turns()
        assert bench.wire.sent() == b"", "nothing is written to a socket that takes no more"
        assert bench.budget.used == 10 + PENDING
        bench.wire.let_go()
        await turns()
        assert bench.wire.writes == [b"0123456789"]
        assert (bench.output.blocked, bench.budget.used, bench.times_resumed) == (False, 0, 1)


@pytest.mark.parametrize(
    ("packets", "size", "limits", "full"),
    [
        (255, 1, {"maximum_outbound_packets": 256}, False),
        (256, 1, {}, False),
        (256, 1, {"maximum_outbound_packets": 256}, True),
        (9, 1, {"maximum_outbound_packets": 10}, False),
        (10, 1, {"maximum_outbound_packets": 10}, True),
        (4, 20, {"maximum_outbound_bytes": 100}, False),  # and five bytes that are pending
        (5, 19, {"maximum_outbound_bytes": 100}, True),
        (1, 4 << 20, {}, True),
    ],
)
@run_async
async def test_blocked_output_is_full_at_its_packet_or_byte_limit(
    packets: int, size: int, limits: dict[str, int], full: bool
) -> None:
    async with running(**limits) as bench:
        await bench.block()
        for _ in range(packets):
            assert not bench.output.full
            bench.output.put(b"x" * size)
        assert bench.output.full is full
        bench.wire.let_go()
        await turns()
        assert not bench.output.full


@run_async
async def test_output_is_never_full_while_the_socket_keeps_up() -> None:
    async with running() as bench:
        for _ in range(10_000):
            bench.output.put(b"x" * 100)
        assert not bench.output.full
        assert bench.budget.used == 0


@run_async
async def test_a_connection_that_holds_the_allowed_bytes_is_blocked_within_the_turn() -> None:
    async with running(maximum_outbound_bytes=1000) as bench:
        bench.wire.stuck = True
        for _ in range(10 * FLUSH_THRESHOLD_BYTES // 100):
            bench.output.put(b"x" * 100)
            if bench.output.full:
                break
        assert bench.output.blocked and bench.output.full
        assert bench.wire.held <= FLUSH_THRESHOLD_BYTES + 100, "and what is beyond is counted"


@run_async
async def test_flushing_the_buffer_can_block_the_socket_again() -> None:
    async with running() as bench:
        await bench.block()
        bench.output.put(b"second")
        bench.wire.take(100)  # the first is gone, the second will not go
        await turns()
        assert bench.output.blocked and bench.wire.sent() == b"second"
        assert bench.budget.used == 6, "what is in the connection's hands is counted once"
        bench.output.put(b"third")
        assert bench.budget.used == 6 + 5
        bench.wire.let_go()
        await turns()
        assert (bench.wire.sent(), bench.output.blocked) == (b"third", False)


@pytest.mark.parametrize("end", ["discard", "close"])
@run_async
async def test_discarded_output_releases_its_budget(end: str) -> None:
    async with running() as bench:
        await bench.block()
        for _ in range(20):
            bench.output.put(b"x" * 10)
        assert bench.budget.used == 200 + PENDING
        getattr(bench.output, end)()
        assert bench.budget.used == (PENDING if end == "discard" else 0)
        bench.wire.let_go()
        await turns()
        assert bench.wire.sent() == b""
        assert bench.budget.used == 0


@run_async
async def test_after_close_nothing_is_written() -> None:
    async with running() as bench:
        bench.output.put(b"a")
        bench.output.close()
        bench.output.flush()
        await turns()
        assert bench.wire.sent() == b""


DOINGS: dict[str, Callable[[Bench], Any]] = {
    "nothing": lambda bench: None,
    "a packet": lambda bench: bench.output.put(b"x" * 100),
    "a long packet": lambda bench: bench.output.put(b"x" * 2 * FLUSH_THRESHOLD_BYTES),
    "a packet, written at once": lambda bench: bench.output.write(b"x" * 100),
    "a control packet": lambda bench: bench.output.put_control(b"x" * 100),
    "an acknowledgement that waits": lambda bench: bench.output.put_after_commit(1, b"x" * 100),
    "an acknowledgement that does not": lambda bench: bench.output.put_after_commit(0, b"x" * 100),
    "the beginning of a packet": lambda bench: begin_packet(bench.client),
}


def begin_packet(client: Client) -> None:
    client.ensure_reader().hold(b"\x30\x64" + bytes(50))
    client.track_partial_packet(True)


@pytest.mark.parametrize("turn", range(4))
@pytest.mark.parametrize("before", DOINGS)
@pytest.mark.parametrize("after", DOINGS)
@run_async
async def test_closed_client_uses_no_budget(before: str, after: str, turn: int) -> None:
    """Whatever its loops are in the middle of, or is asked of it later, though bytes are still to leave."""
    bench = Bench()
    bench.wire.stuck = True
    bench.output.put(b"first")
    DOINGS[before](bench)
    await turns(turn)
    bench.client.flush_and_close()
    assert bench.budget.used == 0
    DOINGS[after](bench)
    await turns()
    assert bench.budget.used == 0
    bench.wire.let_go()
    await turns()
    assert bench.budget.used == 0
    bench.end()


# ---- control packets


@run_async
async def test_full_output_still_accepts_control_packets() -> None:
    async with running(maximum_outbound_packets=2) as bench:
        await bench.block()
        for number in range(100):
            bench.output.put_control(b"%02d" % number)
        assert bench.output.full
        assert bench.budget.used == 200 + PENDING
        bench.wire.let_go()
        await turns()
        assert bench.wire.sent() == b"".join(b"%02d" % number for number in range(100))


@run_async
async def test_too_many_unread_acknowledgements_pause_reading() -> None:
    async with running() as bench:
        ack = b"\x40\x02\x00\x01"
        for _ in range(MAX_UNREAD_CONTROL_BYTES):
            bench.output.put_control(ack)
        assert not bench.output.should_pause_reading, "they leave"
        await turns()
        await bench.block()
        for _ in range(MAX_UNREAD_CONTROL_BYTES // len(ack)):
            bench.output.put_control(ack)
        assert not bench.output.should_pause_reading
        bench.output.put_control(ack)
        assert bench.output.should_pause_reading
        waiting = asyncio.create_task(bench.output.wait_to_resume_reading())
        await turns()
        assert not waiting.done()
        bench.wire.let_go()
        await asyncio.wait_for(waiting, 1)
        assert not bench.output.should_pause_reading


@run_async
async def test_unread_messages_do_not_pause_reading() -> None:
    async with running() as bench:
        await bench.block()
        bench.output.put(b"x" * 10 * MAX_UNREAD_CONTROL_BYTES)
        assert not bench.output.should_pause_reading
        await asyncio.wait_for(bench.output.wait_to_resume_reading(), 1)


@run_async
async def test_close_ends_the_wait_to_resume_reading() -> None:
    async with running() as bench:
        await bench.block()
        bench.output.put_control(b"x" * (MAX_UNREAD_CONTROL_BYTES + 1))
        waiting = asyncio.create_task(bench.output.wait_to_resume_reading())
        await turns()
        bench.output.close()
        await asyncio.wait_for(waiting, 1)


@run_async
async def test_drained_waits_for_all_output() -> None:
    async with running() as bench:
        await asyncio.wait_for(bench.output.wait_drained(), 1)
        await bench.block()
        bench.output.put(b"more")
        waiting = asyncio.create_task(bench.output.wait_drained())
        await turns()
        assert not waiting.done()
        bench.wire.take(5)  # the first; now the second is pending
        await turns(10)
        assert not waiting.done()
        bench.wire.let_go()
        await asyncio.wait_for(waiting, 1)
        assert bench.wire.pending() == 0


# ---- stalled [B11]


@run_async
async def test_output_stalls_after_the_send_timeout_without_progress() -> None:
    async with running(send_timeout=30) as bench:
        assert not bench.output.is_stalled(bench.clock() + 1e9, 30), "nothing waits, nothing stalls"
        await bench.block(b"x" * 100)
        began = bench.clock()
        assert not bench.output.is_stalled(began + 29.999, 30)
        assert bench.output.is_stalled(began + 30, 30)


@run_async
async def test_any_send_progress_resets_the_send_timeout() -> None:
    async with running(send_timeout=30) as bench:
        await bench.block(b"x" * 100)
        began = bench.clock()
        for step in range(1, 6):
            bench.wire.take(1)
            assert not bench.output.is_stalled(began + 25 * step, 30)
        assert not bench.output.is_stalled(began + 125 + 29, 30)
        assert bench.output.is_stalled(began + 125 + 30, 30)


@run_async
async def test_buffering_more_bytes_does_not_reset_the_send_timeout() -> None:
    async with running(send_timeout=30) as bench:
        await bench.block(b"x" * 100)
        for _ in range(10):
            bench.output.put(b"y")
            await turns(1)
            assert not bench.output.is_stalled(bench.clock() + 29, 30)
        assert bench.output.is_stalled(bench.clock() + 30, 30)


@run_async
async def test_each_block_starts_a_new_send_timeout() -> None:
    async with running(send_timeout=30) as bench:
        await bench.block(b"x" * 100)
        bench.clock.now += 29
        bench.wire.let_go()
        await turns()
        bench.clock.now += 29
        await bench.block(b"x" * 100)
        assert not bench.output.is_stalled(bench.clock() + 29, 30)
        assert bench.output.is_stalled(bench.clock() + 30, 30)


# ---- feeds of retained messages


class Feeding:
    """Steps that put `name` and a number; `wait` makes them say that they must wait."""

    def __init__(self, bench: Bench, name: str, count: int) -> None:
        self.bench, self.name, self.count = bench, name, count
        self.given = 0
        self.asked = 0
        self.wait = False

    def __iter__(self) -> Iterator[int]:
        while self.given < self.count:
            while self.wait:
                self.asked += 1
                yield 0
            self.bench.output.put(b"%s%d;" % (self.name.encode(), self.given))
            self.given += 1
            yield 1

    def start(self, topic_filter: str | None = None) -> Feeding:
        self.bench.output.add_retained_feed(topic_filter or self.name, iter(self))
        return self


@run_async
async def test_feed_is_sent_in_slices() -> None:
    async with running() as bench:
        feeding = Feeding(bench, "a", 10 * FEED_COST_PER_ITERATION).start()
        seen = []
        while feeding.given < feeding.count:
            await turns(1)
            seen.append(feeding.given)
        steps = [after - before for before, after in zip([0, *seen], seen, strict=False)]
        assert max(steps) <= FEED_COST_PER_ITERATION
        await turns()
        assert bench.wire.sent() == b"".join(
            b"a%d;" % number for number in range(10 * FEED_COST_PER_ITERATION)
        )
        assert not bench.output.has_retained_feed


@run_async
async def test_costly_feed_steps_run_fewer_times_per_iteration() -> None:
    async with running() as bench:
        given = 0

        def dear() -> Iterator[int]:
            nonlocal given
            for given in range(1, 1001):  # noqa: B007
                yield FEED_COST_PER_ITERATION // 4

        bench.output.add_retained_feed("a", dear())
        for turn in range(1, 50):
            await turns(1)
            assert given <= 4 * turn


@run_async
async def test_live_packets_leave_during_a_feed() -> None:
    async with running() as bench:
        feeding = Feeding(bench, "a", 100 * FEED_COST_PER_ITERATION).start()
        await turns()
        bench.output.put(b"LIVE")
        await turns()
        assert feeding.given < feeding.count
        assert b"LIVE" in bench.wire.sent()


@run_async
async def test_paused_feed_is_not_polled_until_resumed() -> None:
    async with running() as bench:
        feeding = Feeding(bench, "a", 3).start()
        feeding.wait = True
        await turns(50)
        assert (feeding.given, feeding.asked) == (0, 1), "waiting costs nothing"
        bench.output.resume_retained_feeds()
        await turns(50)
        assert (feeding.given, feeding.asked) == (0, 2)
        feeding.wait = False
        bench.output.resume_retained_feeds()
        await turns()
        assert bench.wire.sent() == b"a0;a1;a2;"


@run_async
async def test_a_feed_does_not_fill_a_socket_that_takes_no_more() -> None:
    async with running() as bench:
        bench.wire.stuck = True
        feeding = Feeding(bench, "a", 100 * FEED_COST_PER_ITERATION).start()
        await turns(50)
        assert bench.output.blocked and feeding.given <= 2 * FEED_COST_PER_ITERATION
        bench.wire.let_go()
        await until(lambda: feeding.given == feeding.count, interval=0)


@run_async
async def test_a_socket_that_is_stuck_while_a_feed_waits_is_noticed() -> None:
    async with running(send_timeout=30) as bench:

        def one_and_wait() -> Iterator[int]:
            bench.output.put(b"unread")
            yield 1
            while True:
                yield 0

        bench.wire.stuck = True
        bench.output.add_retained_feed("a", one_and_wait())
        await turns(10)
        assert bench.output.blocked and bench.output.is_stalled(bench.clock() + 30, 30)


@run_async
async def test_a_feed_that_is_out_of_date_ends() -> None:
    async with running() as bench:
        old = Feeding(bench, "old", 10 * FEED_COST_PER_ITERATION).start("a/#")
        await turns(3)
        given = old.given
        bench.output.cancel_retained_feed("a/#")
        new = Feeding(bench, "new", 5).start("a/#")
        await turns(10)
        assert 0 < given == old.given < old.count
        assert new.given == 5
        assert bench.wire.sent().endswith(b"new0;new1;new2;new3;new4;")


@run_async
async def test_feeds_for_several_filters_all_arrive() -> None:
    async with running() as bench:
        feedings = [Feeding(bench, name, 3 * FEED_COST_PER_ITERATION).start() for name in "abc"]
        await until(lambda: all(feeding.given == feeding.count for feeding in feedings), interval=0)
        await turns()
        assert bench.wire.sent().count(b";") == 9 * FEED_COST_PER_ITERATION


@run_async
async def test_two_clients_share_the_loop() -> None:
    async with running() as one, running() as two:
        first, second = (
            Feeding(one, "a", 10 * FEED_COST_PER_ITERATION).start(),
            Feeding(two, "b", 10 * FEED_COST_PER_ITERATION).start(),
        )
        while first.given < first.count and second.given < second.count:
            await turns(1)
            assert abs(first.given - second.given) <= FEED_COST_PER_ITERATION


@run_async
async def test_a_feed_ends_with_its_connection() -> None:
    async with running() as bench:
        feeding = Feeding(bench, "a", 10 * FEED_COST_PER_ITERATION).start()
        await turns(3)
        bench.output.close()
        given = feeding.given
        await turns(10)
        assert 0 < given == feeding.given


@run_async
async def test_an_exception_in_a_step_ends_the_write_loop() -> None:
    def failing() -> Iterator[int]:
        yield 1
        raise RuntimeError("boom")

    bench = Bench()
    loop = asyncio.create_task(bench.output.write_loop())
    bench.output.add_retained_feed("a", failing())
    with pytest.raises(RuntimeError, match="boom"):
        await asyncio.wait_for(loop, 1)

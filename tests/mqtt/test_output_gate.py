"""OutputQueue: what waits for a commit. The gate lets through in order; a cork holds back everything."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from broker.errors import QuotaExceeded
from broker.mqtt.client import Client
from broker.mqtt.gate import MAX_GATED_ACKS, HeldAck
from broker.mqtt.output import FEED_COST_PER_ITERATION
from broker.packet.message import Message
from broker.store.journal import RETRY_SECONDS
from tests.store.make import Bench as Journaled
from tests.support.peer import run_async
from tests.support.sending import Sending
from tests.support.wire import turns

PUBACK, PUBREC, PUBREL, PUBCOMP = b"\x40%d", b"\x50%d", b"\x62%d", b"\x70%d"
QOS_0, QOS_1, QOS_2, QOS_1_DUP = b"\x30%d", b"\x32%d", b"\x34%d", b"\x3a%d"
PING = b"\xd0\0"


class Bench(Journaled, Sending):
    """An OutputQueue over a Wire, and a journal that commits when the test says so."""

    def __init__(self, ends: bool = False, **limits: Any) -> None:
        Journaled.__init__(self)
        Sending.__init__(self, self.clock, self.journal, self._refused, **limits)
        self.refusals: list[tuple[bytes, Any]] = []
        self.ends = ends  # as 3.x does: a refusal ends the connection

    def _refused(self, client: Client, data: bytes, about: Any, failure: Exception) -> bytes | None:
        self.refusals.append((data, about and about.topic_name))
        if self.ends:
            client.output.close()
            return None
        return b"!" + data

    def change(self) -> int:
        """Something changes in the store; gives the batch."""
        self.put(self.journal.new_id())
        return self.journal.require_commit(-1)

    def after(self, batch: int, *kinds: bytes, about: Any = None) -> None:
        for kind in kinds:
            self.output.put_after_commit(batch, kind, about)

    async def sent(self) -> bytes:
        await turns()
        return self.wire.sent()

    async def fails(self) -> None:
        await self.commit(fail=True)
        await turns()


@asynccontextmanager
async def running(**fields: Any) -> AsyncIterator[Bench]:
    """A Bench; whatever happened, it holds no bytes of the budget in the end."""
    bench = Bench(**fields)
    asyncio.get_running_loop().time = bench.clock  # type: ignore[method-assign]
    bench.start()
    try:
        yield bench
    finally:
        bench.end()


def pack(*numbered: tuple[bytes, int]) -> bytes:
    return b"".join(kind % number for kind, number in numbered)


# ---- the gate


@run_async
async def test_acknowledgements_are_sent_after_the_commit() -> None:
    async with running() as bench:
        bench.after(bench.change(), PUBACK % 1, PUBACK % 2)
        assert await bench.sent() == b""
        assert bench.budget.used == len(PUBACK % 1) * 2
        await bench.commit()
        assert await bench.sent() == PUBACK % 1 + PUBACK % 2
        assert bench.budget.used == 0 and not bench.output.gate
        assert not bench.journal._waiting


@run_async
async def test_gated_packets_keep_their_order() -> None:
    """What has to wait for nothing waits behind what does."""
    async with running() as bench:
        first = bench.change()
        bench.after(first, PUBACK % 1)
        bench.after(0, PUBACK % 2)
        await bench.turn()
        second = bench.change()
        bench.after(second, PUBREC % 3)
        bench.after(first, PUBACK % 4)
        bench.after(0, PUBACK % 5)
        bench.writer.finish()
        assert await bench.sent() == PUBACK % 1 + PUBACK % 2
        bench.writer.finish()
        assert await bench.sent() == PUBREC % 3 + PUBACK % 4 + PUBACK % 5


@run_async
async def test_ping_and_qos_0_bypass_the_gate() -> None:
    async with running() as bench:
        bench.after(bench.change(), PUBACK % 1)
        bench.output.put_control(PING)
        bench.output.put(QOS_0 % 9)
        assert await bench.sent() == PING + QOS_0 % 9
        await bench.commit()
        assert await bench.sent() == PUBACK % 1


@run_async
async def test_gate_opens_into_a_blocked_socket_and_counts_only_acks_as_control_bytes() -> None:
    """Acknowledgements count there as such, and messages do not."""
    async with running() as bench:
        batch = bench.change()
        bench.after(batch, QOS_2 % 1, PUBACK % 2)
        bench.wire.stuck = True
        bench.output.put(b"first")
        await turns()
        assert bench.output.blocked
        await bench.commit()
        assert bench.output.backpressure.control_bytes == len(PUBACK % 2)
        bench.wire.sent()
        bench.wire.let_go()
        assert await bench.sent() == QOS_2 % 1 + PUBACK % 2


@run_async
async def test_too_many_gated_acknowledgements_pause_reading() -> None:
    async with running() as bench:
        batch = bench.change()
        for _ in range(MAX_GATED_ACKS):
            bench.after(batch, PUBACK % 1)
        assert not bench.output.should_pause_reading
        bench.after(batch, PUBACK % 1)
        assert bench.output.should_pause_reading
        waiting = asyncio.create_task(bench.output.wait_to_resume_reading())
        await turns()
        assert not waiting.done()
        await bench.commit()
        await turns()
        assert waiting.done() and not bench.output.should_pause_reading


@run_async
async def test_close_releases_a_client_paused_by_the_gate() -> None:
    async with running() as bench:
        batch = bench.change()
        for _ in range(MAX_GATED_ACKS + 1):
            bench.after(batch, PUBACK % 1)
        waiting = asyncio.create_task(bench.output.wait_to_resume_reading())
        await turns()
        bench.output.close()
        await turns()
        assert waiting.done() and bench.budget.used == 0
        await bench.commit()
        assert await bench.sent() == b"" and not bench.journal._waiting


# ---- what a hook holds


@run_async
async def test_held_acknowledgement_keeps_its_place_without_waiting_for_the_journal() -> None:
    async with running() as bench:
        until = asyncio.get_running_loop().create_future()
        bench.after(-1, PUBACK % 1, about=HeldAck(until, None))
        bench.after(0, PUBCOMP % 2)
        bench.output.put(QOS_0 % 3)
        assert await bench.sent() == QOS_0 % 3
        assert not bench.journal._waiting, "without a store it would keep the connection for ever"
        bench.after(bench.change(), PUBACK % 4)
        bench.after(-1, PUBREC % 5, about=HeldAck(until, None))
        until.set_result(None)
        assert await bench.sent() == PUBACK % 1 + PUBCOMP % 2
        await bench.commit()
        assert await bench.sent() == PUBACK % 4 + PUBREC % 5
        assert bench.budget.used == 0 and not bench.output.gate and not bench.journal._waiting


@pytest.mark.parametrize("held_first", [True, False])
@run_async
async def test_acknowledgement_waits_for_both_commit_and_hold(held_first: bool) -> None:
    async with running() as bench:
        until = asyncio.get_running_loop().create_future()
        bench.after(bench.change(), PUBACK % 1, about=HeldAck(until, None))
        for held in (held_first, not held_first):
            assert await bench.sent() == b""
            if held:
                until.set_result(None)
            else:
                await bench.commit()
        assert await bench.sent() == PUBACK % 1


@pytest.mark.parametrize("error", [QuotaExceeded("full"), OSError("gone"), None])
@run_async
async def test_failed_hold_sends_a_refusal_in_place_of_the_acknowledgement(error: Exception | None) -> None:
    async with running() as bench:
        until = asyncio.get_running_loop().create_future()
        bench.after(-1, PUBACK % 1, about=HeldAck(until, Message("one")))
        bench.after(0, PUBACK % 2)
        bench.after(-1, PUBREC % 3, about=HeldAck(until, None))
        if error is None:
            until.cancel()
        else:
            until.set_exception(error)
        assert await bench.sent() == pack((b"!\x40%d", 1), (PUBACK, 2), (b"!\x50%d", 3))
        assert bench.refusals == [(PUBACK % 1, "one"), (PUBREC % 3, None)]
        assert bench.budget.used == 0 and not bench.output.gate


@run_async
async def test_store_failure_refuses_a_held_message_only_once() -> None:
    async with running() as bench:
        until = asyncio.get_running_loop().create_future()
        bench.after(-1, PUBACK % 1, about=HeldAck(until, Message("held alone")))
        bench.after(bench.change(), PUBACK % 2, about=HeldAck(until, Message("held and stored")))
        await bench.fails()
        assert bench.refusals == [(PUBACK % 2, "held and stored")]
        assert await bench.sent() == b"", "what comes before is held still"
        until.set_exception(QuotaExceeded("full"))
        assert await bench.sent() == pack((b"!\x40%d", 1), (b"!\x40%d", 2))
        assert bench.refusals[1:] == [(PUBACK % 1, "held alone")]
        await bench.quiet()


@pytest.mark.parametrize("how", ["closed", "refused"])
@run_async
async def test_unresolved_holds_pause_reading_until_the_connection_ends(how: str) -> None:
    async with running(ends=True) as bench:
        until = asyncio.get_running_loop().create_future()
        for _ in range(MAX_GATED_ACKS + 1):
            bench.after(-1, PUBACK % 1, about=HeldAck(until, None))
        waiting = asyncio.create_task(bench.output.wait_to_resume_reading())
        await turns()
        assert bench.output.should_pause_reading and not waiting.done()
        if how == "closed":
            bench.output.close()
        else:
            until.set_exception(QuotaExceeded("full"))
        assert await bench.sent() == b"" and waiting.done() and bench.budget.used == 0
        if how == "closed":
            until.set_result(None)
            assert await bench.sent() == b"" and bench.refusals == []
        else:
            assert len(bench.refusals) == 1, "the first one ends the connection"


# ---- a commit fails


@run_async
async def test_negative_puback_and_pubrec_keep_their_order() -> None:
    """The order of acknowledgements is that of the messages [MQTT-4.6.0-2, MQTT-4.6.0-3]."""
    async with running() as bench:
        batch = bench.change()
        bench.after(batch, PUBACK % 1, about=Message("one"))
        bench.after(0, PUBACK % 2)
        bench.after(batch, PUBREC % 3)
        bench.after(0, PUBREC % 4)
        await bench.fails()
        assert bench.refusals == [(PUBACK % 1, "one"), (PUBREC % 3, None)]
        assert await bench.sent() == pack((b"!\x40%d", 1), (PUBACK, 2), (b"!\x50%d", 3), (PUBREC, 4))
        assert bench.budget.used == 0


@run_async
async def test_qos_2_packets_wait_in_order_through_a_failed_commit() -> None:
    async with running() as bench:
        batch = bench.change()
        bench.after(batch, PUBREL % 1, PUBCOMP % 2, QOS_2 % 3)
        bench.after(0, PUBREL % 4)
        bench.after(batch, PUBACK % 5)
        await bench.fails()
        assert await bench.sent() == b"", "a refusal does not pass what was before it"
        assert bench.refusals == [(PUBACK % 5, None)]
        bench.after(0, PUBACK % 6)
        await bench.quiet()
        assert await bench.sent() == pack((PUBREL, 1), (PUBCOMP, 2), (QOS_2, 3), (PUBREL, 4)) + b"!" + pack(
            (PUBACK, 5), (PUBACK, 6)
        )


@run_async
async def test_qos_1_delivery_is_sent_despite_a_failed_commit() -> None:
    """To send it promises nothing: what was stored is delivered while nothing can be."""
    async with running() as bench:
        batch = bench.change()
        bench.after(batch, QOS_2 % 1, QOS_1 % 2, QOS_1_DUP % 3, PUBCOMP % 4)
        await bench.fails()
        assert await bench.sent() == pack((QOS_1, 2), (QOS_1_DUP, 3))
        assert [entry.data for entry in bench.output.gate.entries] == [QOS_2 % 1, PUBCOMP % 4]
        await bench.quiet()
        assert await bench.sent() == pack((QOS_2, 1), (PUBCOMP, 4))


@run_async
async def test_failed_commit_does_not_refuse_a_later_batch() -> None:
    async with running() as bench:
        first = bench.change()
        bench.after(first, PUBACK % 1)
        await bench.turn()
        bench.after(bench.change(), PUBACK % 2)
        bench.after(0, PUBACK % 3)
        bench.store.fail()
        bench.writer.finish()
        assert bench.refusals == [(PUBACK % 1, None)]
        assert await bench.sent() == b"!" + PUBACK % 1
        bench.writer.finish()
        assert bench.refusals[1:] == [(PUBACK % 2, None)]
        assert await bench.sent() == b"!" + PUBACK % 2 + PUBACK % 3


@run_async
async def test_refusal_closes_only_its_own_connection() -> None:
    """3.x: all of its messages are taken back, nothing more is sent, and the journal goes on."""
    async with running(ends=True) as bench:
        batch = bench.change()
        bench.after(batch, PUBACK % 1, PUBCOMP % 2, QOS_1 % 3, PUBACK % 4, PUBREC % 5)
        bench.after(0, PUBACK % 6)
        other = bench.wait("other", batch)
        await bench.fails()
        assert [data for data, _ in bench.refusals] == [PUBACK % 1, PUBACK % 4, PUBREC % 5]
        assert bench.told == [(other.name, "refused")] and not bench.journal._waiting
        assert await bench.sent() == b"" and bench.budget.used == 0
        await bench.quiet()
        assert bench.journal.failure is None


@run_async
async def test_gate_keeps_its_order_through_repeated_commit_failures() -> None:
    async with running() as bench:
        bench.after(bench.change(), PUBCOMP % 1)
        for number in range(2, 5):
            bench.after(bench.change(), PUBACK % number)
            bench.store.fail()
            await bench.later(RETRY_SECONDS)
            bench.writer.finish()
            await turns()
        assert len(bench.refusals) == 3
        bench.store.mend()
        await bench.later(RETRY_SECONDS)
        await bench.quiet()
        assert await bench.sent() == PUBCOMP % 1 + b"".join(b"!" + PUBACK % number for number in range(2, 5))


# ---- the cork


@run_async
async def test_nothing_leaves_a_corked_socket() -> None:
    async with running() as bench:
        bench.output.put(QOS_0 % 1)
        bench.output.cork(bench.change())
        bench.output.put_control(b"SUBACK")
        bench.output.put(QOS_0 % 2)
        bench.output.put_control(PING)
        bench.output.flush()
        assert bench.output.corked
        assert await bench.sent() == QOS_0 % 1, "what was there before has left"
        await bench.commit()
        assert not bench.output.corked
        assert await bench.sent() == b"SUBACK" + QOS_0 % 2 + PING
        assert bench.times_resumed == 1 and bench.budget.used == 0


@run_async
async def test_cork_without_a_batch_does_not_block() -> None:
    async with running() as bench:
        bench.output.cork(0)
        bench.output.put(b"x")
        assert await bench.sent() == b"x"


@run_async
async def test_packets_released_by_the_gate_still_wait_for_the_cork() -> None:
    async with running() as bench:
        bench.after(bench.change(), PUBACK % 1)
        await bench.turn()
        bench.output.cork(bench.change())
        bench.output.put_control(b"SUBACK")
        bench.writer.finish()
        assert await bench.sent() == b"", "the batch of the cork is under way"
        bench.writer.finish()
        assert await bench.sent() == b"SUBACK" + PUBACK % 1


@run_async
async def test_cork_waits_for_the_latest_batch() -> None:
    async with running() as bench:
        bench.output.cork(bench.change())
        bench.output.put_control(b"1")
        await bench.turn()
        bench.output.cork(bench.change())
        bench.output.put_control(b"2")
        bench.output.cork(1)
        bench.writer.finish()
        assert await bench.sent() == b""
        bench.writer.finish()
        assert await bench.sent() == b"12"


@run_async
async def test_corked_output_has_the_limits_of_a_blocked_socket() -> None:
    async with running(maximum_outbound_packets=5) as bench:
        bench.output.cork(bench.change())
        for number in range(5):
            assert not bench.output.full
            bench.output.put(QOS_0 % number)
        assert bench.output.full and bench.budget.used == 5 * len(QOS_0 % 0)
        await bench.commit()
        await turns()
        assert not bench.output.full and bench.budget.used == 0 and bench.times_resumed == 1


@run_async
async def test_retained_feed_waits_for_the_cork() -> None:
    async with running() as bench:
        bench.output.cork(bench.change())
        bench.output.put_control(b"SUBACK")

        def feed() -> Any:
            for number in range(3 * FEED_COST_PER_ITERATION):
                bench.output.put(b"<%d>" % number)
                yield 1

        bench.output.add_retained_feed("#", feed())
        assert await bench.sent() == b""
        await bench.commit()
        await turns(50)
        assert await bench.sent() == b"SUBACK" + b"".join(
            b"<%d>" % number for number in range(3 * FEED_COST_PER_ITERATION)
        )


@pytest.mark.parametrize("low", [False, True])
@run_async
async def test_socket_corked_while_full_resumes_after_the_commit(low: bool) -> None:
    """What was flushed by the cork is more than the socket takes at once."""
    async with running(maximum_outbound_bytes=1024) as bench:
        bench.wire.stuck = True
        bench.output.put(b"x" * (10 if low else 2000))
        if low:
            bench.budget.reserve(bench.budget.maximum)
        bench.output.cork(bench.change())
        assert bench.output.blocked
        bench.output.put_control(b"SUBACK")
        await turns()
        bench.wire.sent()
        bench.wire.let_go()
        await turns()
        assert await bench.sent() == b""
        await bench.commit()
        assert await bench.sent() == b"SUBACK"
        if low:
            bench.budget.release(bench.budget.maximum)
        assert not bench.output.blocked
        bench.output.put(b"more")
        assert await bench.sent() == b"more"


@run_async
async def test_a_commit_that_fails_ends_a_corked_connection() -> None:
    """What it was to hear cannot be said, and nothing may come before it."""
    async with running() as bench:
        bench.output.cork(bench.change())
        bench.output.put_control(b"CONNACK")
        bench.after(bench.journal.open_batch, PUBACK % 1)
        await bench.fails()
        assert bench.wire.aborted == 1 and await bench.sent() == b""
        assert not bench.journal._waiting
        await bench.quiet()


@run_async
async def test_close_discards_corked_output_and_releases_its_budget() -> None:
    async with running() as bench:
        bench.output.cork(bench.change())
        bench.output.put_control(b"CONNACK")
        bench.output.close()
        assert bench.budget.used == 0
        await bench.fails()
        assert bench.wire.aborted == 0 and await bench.sent() == b""
        assert not bench.journal._waiting

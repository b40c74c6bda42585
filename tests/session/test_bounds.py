"""Session: a full queue, and the byte budget, which comes back whatever happens."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.packet.enums import PacketType
from broker.session import sending, withdrawal
from broker.session.delivery import DeliveryState
from broker.session.session import Session
from broker.store.budget import SMALL_MESSAGE_BYTES
from broker.topic.subscription import Subscription
from tests.session.make import Bench, FakeLink, message
from tests.support.effort import examples

PUBACK, PUBREC, PUBCOMP = PacketType.PUBACK, PacketType.PUBREC, PacketType.PUBCOMP
SIZE = message(b"1").size  # bytes that each one-letter message counts
SHARED = Subscription("$share/g/t", 2, share_name="g")


# ---- a full queue


@pytest.mark.parametrize("caps", [{"maximum_queued_messages": 2}, {"maximum_queued_bytes": 2 * SIZE}])
@pytest.mark.parametrize(
    ("policy", "kept", "dropped"),
    [
        ("drop_newest", [b"1", b"2"], [b"3", b"4"]),
        ("drop_oldest", [b"3", b"4"], [b"1", b"2"]),
        ("disconnect", [b"1", b"2"], [b"3", b"4"]),
    ],
)
def test_full_queue_applies_its_policy(
    policy: str, kept: list[bytes], dropped: list[bytes], caps: dict[str, int]
) -> None:
    bench = Bench(queue_full=policy, **caps)
    bench.attach(window=0)
    bench.deliver(b"1", b"2")
    assert bench.drops == [] and not bench.session.disconnect_slow
    bench.deliver(b"3", b"4")
    assert (bench.queued(), bench.drops) == (kept, [(payload, "queue_full") for payload in dropped])
    assert bench.session.disconnect_slow is (policy == "disconnect")
    bench.check_balance()


def test_offline_overflow_does_not_disconnect_the_next_client() -> None:
    bench = Bench(queue_full="disconnect", maximum_queued_messages=1)
    bench.deliver(b"1", b"2")
    bench.attach()
    assert not bench.session.disconnect_slow, "a client that was away was not slow"


@pytest.mark.parametrize("policy", ["drop_newest", "drop_oldest", "disconnect"])
def test_qos_0_is_dropped_first(policy: str) -> None:
    bench = Bench(queue_full=policy, queue_qos_0=True, maximum_queued_messages=3)
    bench.deliver(b"a", qos=0)
    bench.deliver(b"1")
    bench.deliver(b"b", qos=0)
    bench.deliver(b"2")
    assert (bench.queued(), bench.drops) == ([b"1", b"b", b"2"], [(b"a", "queue_full")]), "the oldest alone"
    bench.deliver(b"3")
    assert bench.queued() == [b"1", b"2", b"3"]
    assert not bench.session.disconnect_slow
    bench.check_balance()


def test_drop_oldest_drops_until_the_message_fits() -> None:
    bench = Bench(queue_full="drop_oldest", maximum_queued_bytes=4 * SIZE)
    bench.deliver(b"1", b"2", b"3", b"4")
    bench.deliver(b"five!")  # as large as three of them
    assert bench.queued() == [b"4", b"five!"]
    assert bench.drops == [(b"1", "queue_full"), (b"2", "queue_full"), (b"3", "queue_full")]
    bench.check_balance()


@pytest.mark.parametrize("policy", ["drop_newest", "drop_oldest", "disconnect"])
def test_oversized_message_evicts_nothing(policy: str) -> None:
    bench = Bench(queue_full=policy, maximum_queued_bytes=3 * SIZE)
    bench.deliver(b"1", b"2")
    bench.deliver(b"x" * 100)
    assert (bench.queued(), bench.drops) == ([b"1", b"2"], [(b"x" * 100, "queue_full")])
    bench.check_balance()


# ---- the byte budget of the process


def test_exhausted_budget_drops_new_messages() -> None:
    bench = Bench(budget=2 * SIZE)
    link = bench.attach(window=1)
    bench.deliver(b"1", b"2", b"3")
    assert (link.payloads(), bench.queued(), bench.drops) == ([b"1"], [b"2"], [(b"3", "memory")])
    bench.deliver(b"0", qos=0)
    assert link.payloads() == [b"0"], "QoS 0 that leaves at once holds nothing"
    assert not bench.session.hold(1, message(b"4", 2))
    assert bench.session.inflight.held == {}
    bench.check_balance()
    bench.session.acknowledge(1, PUBACK, 0)
    bench.deliver(b"5")
    assert bench.queued() == [b"5"]
    bench.check_balance()


def test_low_budget_drops_only_qos_0() -> None:
    bench = Bench(budget=8 * SIZE, queue_qos_0=True)
    bench.deliver(b"1", qos=0)
    bench.attach(window=0)
    bench.deliver(b"2", b"3", qos=0)
    bench.deliver(b"4", b"5", b"6", b"7", qos=1)
    bench.deliver(b"0", qos=0)
    bench.deliver(b"8", qos=1)
    assert bench.queued() == [b"1", b"2", b"3", b"4", b"5", b"6", b"7", b"8"]
    assert bench.drops == [(b"0", "memory")]
    bench.check_balance()


def test_exhausted_budget_evicts_queued_qos_0() -> None:
    bench = Bench(budget=4 * SIZE, queue_qos_0=True)
    bench.deliver(b"a", qos=0)
    bench.attach(window=0)
    bench.deliver(b"b", qos=0)
    bench.deliver(b"1", b"2", b"3", qos=1)
    assert bench.queued() == [b"1", b"2", b"3"]
    assert bench.drops == [(b"a", "memory"), (b"b", "memory")]
    bench.deliver(b"4", b"5", qos=1)
    assert bench.queued() == [b"1", b"2", b"3", b"4"], "what waits at QoS 1 is not touched"
    assert bench.drops[2:] == [(b"5", "memory")]
    bench.check_balance()


def test_held_messages_reserve_and_release_memory() -> None:
    bench = Bench()
    held = message(b"mine", 2)
    assert bench.session.hold(7, held)
    assert bench.budget.used == held.size
    assert bench.session.release_held(7) is held
    assert bench.session.release_held(7) is None
    assert bench.budget.used == 0


def test_clear_releases_all_messages() -> None:
    bench = Bench()
    bench.attach(window=2)
    bench.deliver(b"1", b"2", b"3", qos=2)
    bench.session.acknowledge(1, PUBREC, 0)
    bench.session.hold(9, message(b"held", 2))
    bench.check_balance()
    bench.detach()
    bench.session.clear()
    assert (bench.budget.used, bench.session.message_bytes, bench.queued()) == (0, 0, [])
    bench.session.clear()
    assert bench.budget.used == 0
    assert bench.attach().take() == []


STEP = st.one_of(
    st.tuples(st.just("deliver"), st.integers(0, 2), st.integers(0, 40)),
    st.tuples(st.just("attach"), st.integers(1, 3), st.just(0)),
    st.tuples(
        st.sampled_from(
            ["detach", "send_pending", "pop_queued_shared", "pop_unacknowledged_shared", "clear"]
        ),
        *[st.just(0)] * 2,
    ),
    st.tuples(st.just("full"), st.integers(0, 1), st.just(0)),
    st.tuples(st.just("wait"), st.integers(1, 5), st.just(0)),
    st.tuples(st.just("acknowledge"), st.integers(0, 5), st.sampled_from([0, 0x80])),
    st.tuples(st.just("hold"), st.integers(1, 3), st.integers(0, 40)),
    st.tuples(st.just("let_go"), st.integers(1, 3), st.just(0)),
)
TERMS = st.fixed_dictionaries(
    {
        "maximum_queued_messages": st.integers(1, 4),
        "maximum_queued_bytes": st.integers(10, 120),
        "queue_full": st.sampled_from(["drop_newest", "drop_oldest", "disconnect"]),
        "queue_qos_0": st.booleans(),
        "budget": st.integers(20, 300),
    }
)


def apply(bench: Bench, step: str, number: int, size: int) -> None:
    session = bench.session
    match step:
        case "deliver":
            subscription = SHARED if size % 2 else Subscription("t", 2)
            expires_at = bench.clock() + size % 7 if size % 3 == 0 else None
            session.deliver(message(b"x" * size, number, expires_at=expires_at), subscription)
        case "attach":
            session.attach(FakeLink(too_large=[b"x" * 13]), number)
            sending.send_pending(session)
        case "detach":
            session.detach(session.client)
        case "full" if isinstance(session.client, FakeLink):
            session.client.full = bool(number)
        case "wait":
            bench.clock.now += number
        case "hold" if number not in session.inflight.held:
            session.hold(number, message(b"h" * size, 2))
        case "acknowledge" if session.inflight.entries:
            acknowledge_one(session, number, size)
        case "let_go":
            session.release_held(number)
        case "send_pending":
            sending.send_pending(session)
        case "pop_queued_shared" | "pop_unacknowledged_shared":
            getattr(withdrawal, step)(session)
        case "clear":
            session.clear()


def acknowledge_one(session: Session, number: int, code: int) -> None:
    waiting = [*session.inflight.entries.values()]
    delivery = waiting[number % len(waiting)]
    by_state = {
        DeliveryState.WAIT_PUBACK: PUBACK,
        DeliveryState.WAIT_PUBREC: PUBREC,
        DeliveryState.WAIT_PUBCOMP: PUBCOMP,
    }
    session.acknowledge(delivery.packet_id, by_state[delivery.state], code)


@settings(max_examples=examples(300))
@given(TERMS, st.lists(STEP, max_size=60))
def test_memory_accounting_stays_exact(context: dict[str, Any], steps: list[tuple[str, int, int]]) -> None:
    bench = Bench(**context)
    for step in steps:
        apply(bench, *step)
        bench.check_balance()
        session = bench.session
        assert bench.budget.used <= bench.budget.maximum + SMALL_MESSAGE_BYTES
        assert len(session.queue) <= context["maximum_queued_messages"]
        assert sum(queued.message.size for queued in session.queue) <= context["maximum_queued_bytes"]
        assert session.inflight.used_slots <= max(session.inflight.window, 3)
    bench.session.clear()
    assert bench.budget.used == 0

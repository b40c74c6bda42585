"""Session: messages of a Shared Subscription, whose turn it is and what is taken back."""

from __future__ import annotations

import pytest

from broker.packet.enums import PacketType
from broker.session import sending, withdrawal
from broker.session.delivery import DeliveryState
from broker.topic.shared import MemberReadiness
from broker.topic.subscription import Subscription
from tests.session.make import Bench, Sent, message

PUBACK, PUBREC, PUBCOMP = PacketType.PUBACK, PacketType.PUBREC, PacketType.PUBCOMP
SHARED = Subscription("$share/g/t", 2, share_name="g")


@pytest.mark.parametrize("qos", [0, 1, 2])
def test_readiness_of_a_connected_member(qos: int) -> None:
    bench = Bench()
    link = bench.attach(window=1)
    ask = message(b"x", qos)
    assert bench.session.turn(ask, SHARED) is MemberReadiness.READY
    bench.deliver(b"1")
    passes = MemberReadiness.READY if qos == 0 else MemberReadiness.FULL
    assert bench.session.turn(ask, SHARED) is passes
    bench.session.acknowledge(1, PUBACK, 0)
    link.full = True
    assert bench.session.turn(ask, SHARED) is MemberReadiness.FULL
    bench.deliver(b"2")
    link.full = False
    assert bench.session.turn(ask, SHARED) is passes, "something waits already"
    link.too_large.add(b"x")
    assert bench.session.turn(ask, SHARED) is MemberReadiness.REFUSES


def test_readiness_with_a_full_queue() -> None:
    bench = Bench(maximum_queued_messages=1)
    bench.attach(window=0)
    bench.deliver(b"1")
    assert bench.session.turn(message(b"x", 1), SHARED) is MemberReadiness.REFUSES, (
        "another member may have room"
    )
    assert bench.session.turn(message(b"x", 0), SHARED) is MemberReadiness.READY


def test_qos_0_waits_behind_queued_qos_0() -> None:
    bench = Bench(queue_qos_0=True)
    bench.deliver(b"old", qos=0)
    link = bench.attach(window=1)
    bench.deliver(b"new", qos=0)
    sending.send_pending(bench.session)
    bench.deliver(b"last", qos=0)
    assert link.payloads() == [b"old", b"new", b"last"]


def test_readiness_uses_the_lower_qos() -> None:
    bench = Bench()
    bench.attach(window=0)
    assert (
        bench.session.turn(message(b"x", 2), Subscription("$share/g/t", 0, share_name="g"))
        is MemberReadiness.READY
    )
    assert bench.session.turn(message(b"x", 2), SHARED) is MemberReadiness.FULL


@pytest.mark.parametrize(
    ("qos", "turn"),
    [(0, MemberReadiness.REFUSES), (1, MemberReadiness.OFFLINE), (2, MemberReadiness.OFFLINE)],
)
def test_readiness_of_an_offline_member(qos: int, turn: MemberReadiness) -> None:
    bench = Bench(maximum_queued_messages=1)
    assert bench.session.turn(message(b"x", qos), SHARED) is turn
    bench.deliver(b"1")
    assert bench.session.turn(message(b"x", qos), SHARED) is MemberReadiness.REFUSES, "its queue is full"


def test_readiness_has_no_side_effects() -> None:
    bench = Bench()
    bench.attach()
    for _ in range(3):
        bench.session.turn(message(b"x"), SHARED)
    assert (bench.budget.used, bench.queued(), bench.session.inflight.used_slots) == (0, [], 0)


def share(bench: Bench, *payloads: bytes, qos: int = 1, name: str = "g") -> None:
    for payload in payloads:
        bench.session.deliver(message(payload, qos), Subscription(f"$share/{name}/t", 2, share_name=name))


def test_pop_queued_shared_returns_unsent_deliveries() -> None:
    bench = Bench()
    bench.attach(window=2)
    share(bench, b"sent")
    bench.deliver(b"own")
    share(bench, b"g1", b"g2")
    bench.deliver(b"mine")
    share(bench, b"h1", name="h")
    taken = withdrawal.pop_queued_shared(bench.session, "$share/g/t")
    assert [d.message.payload for d in taken] == [b"g1", b"g2"]
    assert bench.queued() == [b"mine", b"h1"]
    bench.check_balance()
    assert [d.message.payload for d in withdrawal.pop_queued_shared(bench.session)] == [b"h1"]
    assert bench.queued() == [b"mine"]
    assert withdrawal.pop_queued_shared(bench.session) == []
    bench.check_balance()
    assert bench.budget.used == sum(len(payload) + 1 for payload in (b"sent", b"own", b"mine"))


def test_pop_unacknowledged_shared_returns_only_qos_1() -> None:
    bench = Bench()
    link = bench.attach(window=10)
    share(bench, b"s1")
    share(bench, b"s2", qos=2)
    bench.deliver(b"own")
    share(bench, b"s3", b"s4")
    bench.session.acknowledge(5, PUBACK, 0)
    taken = withdrawal.pop_unacknowledged_shared(bench.session)
    assert [(d.message.payload, d.state) for d in taken] == [
        (b"s1", DeliveryState.DONE),
        (b"s3", DeliveryState.DONE),
    ]
    assert sorted(bench.session.inflight.entries) == [2, 3]
    bench.check_balance()
    link.take()
    bench.detach()
    assert bench.attach().take() == [Sent(b"s2", 2, 2, True), Sent(b"own", 1, 3, True)]

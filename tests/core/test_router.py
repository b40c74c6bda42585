"""MessageRouter: who gets a message, what hooks make of it, and what becomes of retained messages."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from broker import HookBase, Message, MqttError, NotAuthorized, QuotaExceeded
from broker.assembly import build_core
from broker.config import Capacity, Config, Protocol
from broker.core.source import PROGRAM, Sender
from broker.packet.message import as_message
from broker.session.delivery import Delivery
from broker.topic.shared import MemberReadiness
from broker.topic.subscription import Subscription
from tests.support.made import hook as make_hook
from tests.support.peer import Clock, run_async


class Subscriber:
    """Writes down what it is given."""

    def __init__(self, client_id: str, says: int = MemberReadiness.READY) -> None:
        self.client_id = client_id
        self.says = says
        self.got: list[tuple[Message, Subscription]] = []

    def deliver(self, message: Message, subscription: Subscription) -> None:
        self.got.append((message, subscription))

    def requeue(self, delivery: Any) -> None:
        self.deliver(delivery.message, Subscription(delivery.shared_filter))

    def turn(self, message: Message, subscription: Subscription) -> int:
        return self.says

    def payloads(self) -> list[bytes]:
        return [message.payload for message, _ in self.got]


class Bench:
    def __init__(self, *hooks: HookBase, messages: int = 10, choice: Any = "round_robin") -> None:
        self.clock = Clock()
        self.drops: list[tuple[str, bytes, str]] = []
        config = Config(
            capacity=Capacity(maximum_retained_messages=messages), protocol=Protocol(shared_choice=choice)
        )
        core = build_core(config, [*hooks, make_hook(on_dropped=self._dropped)], self.clock)
        self.tree = core.tree
        self.kept = core.retained
        self.router = core.router
        self.publish_will = partial(core.publishing.publish_will, Sender("will", "c"))
        self._publishing = core.publishing

    async def publish(self, message: Message) -> bool:
        return (await self._publishing.publish(PROGRAM, message)).matched

    def _dropped(self, client_id: str, message: Message | None, reason: str) -> None:
        assert message is not None
        self.drops.append((client_id, message.payload, reason))

    def add(
        self, client_id: str, *filters: str, says: int = MemberReadiness.READY, **options: Any
    ) -> Subscriber:
        made = Subscriber(client_id, says)
        for topic_filter in filters:
            self.subscribe(made, topic_filter, **options)
        return made

    def subscribe(self, subscriber: Subscriber, topic_filter: str, **options: Any) -> None:
        share = topic_filter.split("/")[1] if topic_filter.startswith("$share/") else ""
        self.tree.subscribe(subscriber, Subscription(topic_filter, share_name=share, **options))

    def stored(self) -> dict[str, bytes]:
        found = self.kept.find_in_chunks("#", self.clock())
        return {each.topic_name: each.payload for stretch in found for each in map(as_message, stretch)}


# ---- routing


def test_each_matching_subscriber_gets_the_message_once() -> None:
    bench = Bench()
    a, b, c = bench.add("a", "t/1"), bench.add("b", "t/#", "t/+", "t/1"), bench.add("c", "u")
    message = Message("t/1", b"x")
    for _ in range(2):  # the second time from the cache
        assert bench.router.route(message) is True
    assert [len(each.got) for each in (a, b, c)] == [2, 2, 0]
    assert a.got[0][0] is message, "the same object for all: its bytes are made once"


def test_message_without_subscribers_is_not_counted_as_dropped() -> None:
    bench = Bench()
    bench.add("a", "t")
    assert bench.router.route(Message("u")) is False
    assert bench.router.has_subscribers("u") is False and bench.router.has_subscribers("t") is True
    assert bench.drops == [], "nobody was there to lose it"


def test_a_subscription_made_later_counts_from_then_on() -> None:
    bench = Bench()
    assert not bench.router.route(Message("t"))
    a = bench.add("a", "t")
    assert bench.router.route(Message("t")) and len(a.got) == 1
    bench.tree.unsubscribe(a, "t")
    assert not bench.router.route(Message("t")) and len(a.got) == 1


def test_no_local_skips_only_the_publisher() -> None:
    bench = Bench()
    a, b = bench.add("a", "t", no_local=True), bench.add("b", "t", no_local=True)
    assert bench.router.route(Message("t", b"x", client_id="a")) is True, "a subscription did match"
    assert (a.payloads(), b.payloads()) == ([], [b"x"])
    bench.router.route(Message("t", b"y"))
    assert (a.payloads(), b.payloads()) == ([b"y"], [b"x", b"y"]), "the program is no client"


def test_no_local_leaves_an_overlapping_subscription_in_effect() -> None:
    bench = Bench()
    a = bench.add("a", "t", no_local=True, qos=2, identifiers=(1,))
    bench.subscribe(a, "#", qos=1, identifiers=(2,))
    bench.router.route(Message("t", b"own", 2, client_id="a"))
    bench.router.route(Message("t", b"other", 2, client_id="b"))
    copies = sorted((message.payload, each.qos, each.identifiers) for message, each in a.got)
    assert copies == [(b"other", 1, (2,)), (b"other", 2, (1,)), (b"own", 1, (2,))]


# ---- shared subscriptions


def test_message_reaches_one_member_per_group_and_every_plain_subscriber() -> None:
    bench = Bench()
    one, two = bench.add("1", "$share/g/t"), bench.add("2", "$share/g/t")
    three, plain = bench.add("3", "$share/h/t"), bench.add("4", "t")
    for number in range(4):
        assert bench.router.route(Message("t", b"%d" % number))
    assert sorted(one.payloads() + two.payloads()) == [b"0", b"1", b"2", b"3"]
    assert len(one.got) == len(two.got) == 2
    assert len(three.got) == len(plain.got) == 4


def test_message_is_dropped_if_no_group_member_accepts_it() -> None:
    bench = Bench()
    bench.add("1", "$share/g/t", says=MemberReadiness.REFUSES)
    assert bench.router.route(Message("t", b"x")) is True
    assert bench.drops == [("", b"x", "no_shared_member")]


@pytest.mark.parametrize(("choice", "members"), [("round_robin", 3), ("sticky", 1), ("hash", 1)])
def test_setting_decides_how_group_members_are_chosen(choice: str, members: int) -> None:
    bench = Bench(choice=choice)
    group = [bench.add(name, "$share/g/t") for name in "abc"]
    for _ in range(9):
        bench.router.route(Message("t", b"x", client_id="publisher"))
    assert sum(bool(each.got) for each in group) == members


def delivery(payload: bytes, share: str = "$share/g/t") -> Delivery:
    return Delivery(Message("t", payload, 1), 1, False, shared_filter=share)


def test_redistributed_messages_reach_other_members_in_order() -> None:
    bench = Bench()
    leaver, other = bench.add("leaver", "$share/g/t"), bench.add("other", "$share/g/t", qos=1)
    bench.router.redistribute_shared(leaver, [delivery(b"%d" % number) for number in range(5)])
    assert (leaver.got, other.payloads()) == ([], [b"0", b"1", b"2", b"3", b"4"])
    assert other.got[0][1].qos == 1, "by the other one's own subscription"


@pytest.mark.parametrize("others", [[], [MemberReadiness.REFUSES]])
def test_shared_message_stays_with_the_last_member_and_is_dropped_when_it_leaves(others: list[int]) -> None:
    bench = Bench()
    leaver = bench.add("leaver", "$share/g/t")
    for number, says in enumerate(others):
        bench.add(str(number), "$share/g/t", says=says)
    bench.router.redistribute_shared(leaver, [delivery(b"1")])
    assert (leaver.payloads(), bench.drops) == ([b"1"], [])
    bench.tree.unsubscribe(leaver, "$share/g/t")
    bench.router.redistribute_shared(leaver, [delivery(b"2"), delivery(b"3", "$share/gone/t")])
    assert bench.drops == [("leaver", b"2", "no_shared_member"), ("leaver", b"3", "no_shared_member")]


def test_redistribution_prefers_connected_members_to_offline_ones() -> None:
    bench = Bench()
    leaver = bench.add("leaver", "$share/g/t")
    away, here = (
        bench.add("away", "$share/g/t", says=MemberReadiness.OFFLINE),
        bench.add("here", "$share/g/t", says=MemberReadiness.FULL),
    )
    bench.router.redistribute_shared(leaver, [delivery(b"1"), delivery(b"2")])
    assert (away.payloads(), here.payloads()) == ([], [b"1", b"2"])


def test_expired_message_is_not_redistributed() -> None:
    bench = Bench()
    leaver, other = bench.add("leaver", "$share/g/t"), bench.add("other", "$share/g/t")
    gone, here = delivery(b"gone"), delivery(b"here")
    gone.message.expires_at, here.message.expires_at = bench.clock(), bench.clock() + 0.001
    bench.router.redistribute_shared(leaver, [gone, here])
    assert other.payloads() == [b"here"]
    assert bench.drops == [("leaver", b"gone", "expired")]


# ---- hooks


class Censor(HookBase):
    """`can_read` by client, `on_publish_deliver` adds the reader's name; `boom` fails in what it names."""

    def __init__(self, hidden_from: str = "", boom: str = "") -> None:
        self.hidden_from, self.boom = hidden_from, boom
        self.asked: list[tuple[str, str]] = []

    def can_read(self, client_id: str, topic_name: str) -> bool:
        self.asked.append((client_id, topic_name))
        if self.boom == "can_read":
            raise RuntimeError("boom")
        return client_id != self.hidden_from

    def on_publish_deliver(self, client_id: str, message: Message) -> Message:
        if self.boom == "on_publish_deliver":
            raise RuntimeError("boom")
        return message.with_(payload=message.payload + b" for " + client_id.encode())


def test_hooks_see_each_delivery_and_change_it_for_that_reader_alone() -> None:
    hook = Censor(hidden_from="b")
    bench = Bench(hook)
    a, b, c = bench.add("a", "t"), bench.add("b", "t"), bench.add("c", "$share/g/t")
    message = Message("t", b"x")
    assert bench.router.route(message) is True
    assert (a.payloads(), b.payloads(), c.payloads()) == ([b"x for a"], [], [b"x for c"])
    assert bench.drops == [("b", b"x", "not_authorized")]
    assert hook.asked == [("a", "t"), ("b", "t"), ("c", "t")]
    assert message.payload == b"x"


@pytest.mark.parametrize(
    ("boom", "reason"), [("can_read", "not_authorized"), ("on_publish_deliver", "hook_failed")]
)
def test_failing_delivery_hook_drops_the_delivery(boom: str, reason: str) -> None:
    bench = Bench(Censor(boom=boom))
    a, b = bench.add("a", "t"), bench.add("b", "$share/g/t")
    assert bench.router.route(Message("t", b"x")) is True
    assert (a.got, b.got) == ([], [])
    assert bench.drops == [("a", b"x", reason), ("b", b"x", reason)]


def test_delivery_hooks_apply_to_redistributed_messages() -> None:
    bench = Bench(Censor(hidden_from="other"))
    leaver, other = bench.add("leaver", "$share/g/t"), bench.add("other", "$share/g/t")
    bench.router.redistribute_shared(leaver, [delivery(b"1")])
    assert other.got == []
    assert bench.drops == [("other", b"1", "not_authorized")]


def test_redistribution_starts_from_the_original_message() -> None:
    bench = Bench(Censor())
    leaver = bench.add("leaver", "$share/g/t")
    bench.router.route(Message("t", b"x", 1))
    other = bench.add("other", "$share/g/t")
    [(message, _)] = leaver.got
    assert message.payload == b"x for leaver"
    bench.router.redistribute_shared(leaver, [Delivery(message, 1, False, shared_filter="$share/g/t")])
    assert other.payloads() == [b"x for other"], "and not what the hooks made of it for somebody else"


def test_programs_messages_pass_the_hooks_too() -> None:
    bench = Bench(Censor())
    a = bench.add("a", "t", no_local=True)
    bench.subscribe(a, "#")
    bench.router.route(Message("t", b"x", client_id="a"))
    assert a.payloads() == [b"x for a"]


def test_message_is_not_copied_without_delivery_hooks() -> None:
    bench = Bench(HookBase())
    message = Message("t")
    assert bench.router.apply_delivery_hooks("a", message) is message


# ---- retained messages


@run_async
async def test_retain_stores_replaces_and_deletes() -> None:
    bench = Bench()
    a = bench.add("a", "#")
    for payload, stored in ((b"1", {"t": b"1"}), (b"2", {"t": b"2"}), (b"", {})):
        assert await bench.publish(Message("t", payload, retain=True)) is True
        assert bench.stored() == stored
    assert a.payloads() == [b"1", b"2", b""], "the empty one is routed like any other"
    await bench.publish(Message("t", b"not retained"))
    assert bench.stored() == {}


@run_async
async def test_expired_retained_message_deletes_the_old_one_and_is_not_stored() -> None:
    bench = Bench()
    bench.router.retain_builtin(Message("t", b"old", retain=True))
    bench.router.retain_builtin(Message("t", b"new", retain=True, expires_at=bench.clock()))
    assert bench.stored() == {} and len(bench.kept) == 0


@run_async
async def test_message_over_the_retained_quota_is_not_routed() -> None:
    bench = Bench(messages=1)
    a = bench.add("a", "#")
    await bench.publish(Message("t", b"1", retain=True))
    with pytest.raises(QuotaExceeded):
        await bench.publish(Message("u", b"2", retain=True))
    assert (a.payloads(), bench.stored()) == ([b"1"], {"t": b"1"})
    await bench.publish(Message("u", b"", retain=True))
    assert a.payloads() == [b"1", b""], "a delete is never refused [B14]"


@run_async
async def test_acknowledged_message_is_retained_above_the_limit() -> None:
    bench = Bench(messages=1)
    bench.router.retain_builtin(Message("t", b"1", retain=True))
    bench.router.retain_builtin(Message("u", b"2", retain=True))
    assert bench.stored() == {"t": b"1", "u": b"2"}


@run_async
async def test_a_will_that_cannot_be_stored_is_routed_and_counted() -> None:
    bench = Bench(messages=1)
    a = bench.add("a", "#")
    await bench.publish_will(Message("t", b"1", retain=True, client_id="c"))
    await bench.publish_will(Message("u", b"2", retain=True, client_id="c"))
    assert (a.payloads(), bench.stored()) == ([b"1", b"2"], {"t": b"1"})
    assert bench.drops == [("c", b"2", "retained_full")]


class Elsewhere(HookBase):
    """Keeps the retained messages in a list of its own."""

    def __init__(self, error: Exception | None = None) -> None:
        self.error = error
        self.stored: list[Message] = []

    async def store_retained(self, message: Message) -> None:
        if self.error is not None:
            raise self.error
        self.stored.append(message)

    async def get_retained(self, topic_filter: str) -> list[Message]:
        if self.error is not None:
            raise self.error
        return self.stored


async def found(bench: Bench, topic_filter: str = "#") -> list[bytes]:
    parts = await bench.router.find_retained(topic_filter)
    return [as_message(each).payload for part in parts for each in part]


@run_async
async def test_retained_hook_replaces_the_builtin_store() -> None:
    hook = Elsewhere()
    bench = Bench(hook)
    empty = Message("t", b"", retain=True)
    await bench.publish(Message("t", b"1", retain=True))
    await bench.publish(empty)
    assert hook.stored[1] == empty, "deleting is the hook's as well"
    hook.stored[1:] = [Message("u", b"2", retain=True, expires_at=bench.clock() + 5)]
    assert (bench.stored(), await found(bench)) == ({}, [b"1", b"2"])
    bench.clock.now += 5
    assert await found(bench) == [b"1"], "an expired one is not given on"


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (RuntimeError("boom"), "retained_failed"),
        (NotAuthorized(), "retained_failed"),
        (QuotaExceeded(), "retained_full"),
    ],
)
@run_async
async def test_failing_retained_hook_refuses_a_publish_but_routes_a_will(
    error: Exception, reason: str
) -> None:
    bench = Bench(Elsewhere(error))
    a = bench.add("a", "#")
    with pytest.raises(MqttError):
        await bench.publish(Message("t", b"1", retain=True))
    assert a.got == []
    await bench.publish_will(Message("t", b"2", retain=True))
    assert (a.payloads(), bench.drops) == ([b"2"], [("c", b"2", reason)])
    assert await found(bench) == []


@run_async
async def test_retained_messages_are_found_by_filter() -> None:
    bench = Bench()
    for name in ("a/1", "a/2", "b"):
        bench.router.retain_builtin(Message(name, name.encode(), retain=True))
    assert sorted(await found(bench, "a/+")) == [b"a/1", b"a/2"]

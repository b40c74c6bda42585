"""A node passes over the messages of other nodes' subscribers, and misses none of its own."""

import asyncio
import random

import pytest

from broker.cluster import sequencer
from broker.cluster.batch_format import INDEXED, encode_batch, kept_entries, read_index
from broker.cluster.entries import DIRECT, KEEP, Codec
from broker.cluster.sieve import Sieve
from broker.packet.message import Message
from broker.topic.subscription import Subscription
from broker.topic.tree import SubscriptionTree
from tests.cluster.messages import publish_all
from tests.cluster.sessions import doomed_node, expect_only, resume, subscriber
from tests.support.waiting import wait_until

CODEC = Codec(lambda: 0.0, lambda: 0.0)
LEVELS = ["a", "b", "ü", "", "$x"]


def random_levels(chance, choices):
    prefix = ["a"] * chance.choice([0, 0, 0, 15])  # around the deepest level that the sieve knows
    return prefix + chance.choices(choices, k=chance.randint(1, 4))


def batch_of(topics, members, flags, max_bytes=1 << 20):
    entries = [CODEC.encode(Message(each, b"\0"), flags[n], members[n]) for n, each in enumerate(topics)]
    choices = [(number, each) for number, chosen in enumerate(members) for each in chosen]
    return entries, encode_batch(entries, topics, choices, max_bytes)


@pytest.mark.parametrize("most_filters", [2, 5, 20])
def test_sieve_passes_whatever_the_tree_matches(most_filters):
    chance = random.Random(most_filters)
    sieve = Sieve(lambda key: key == ("$share/g/t", "here"))
    tree = SubscriptionTree()
    tree.on_filter_change = sieve.count
    addressees = [("$share/g/t", "here", "node"), ("$share/g/t", "", "node"), ("$share/ü/t", "here", "node")]
    subscriptions = []
    matches = passed_over = 0
    for _ in range(600):
        levels = random_levels(chance, [*LEVELS, "+"]) + ["#"] * (chance.random() < 0.3)
        subscriptions.append((chance.randrange(3), "/".join(levels) or "/"))
        tree.subscribe(subscriptions[-1][0], Subscription(subscriptions[-1][1]))
        while len(subscriptions) > chance.choice([1, *[most_filters] * 30]):
            tree.unsubscribe(*subscriptions.pop(chance.randrange(len(subscriptions))))
        topics = ["/".join(random_levels(chance, LEVELS)) or "/" for _ in range(chance.choice([1, 3, 4, 30]))]
        members = [tuple(chance.sample(addressees, chance.choice([0, 0, 0, 1, 2]))) for _ in topics]
        flags = chance.choices([DIRECT, DIRECT | KEEP], k=len(topics))
        entries, data = batch_of(topics, members, flags, chance.choice([0, 1 << 20]))

        index = read_index(data)
        selected = list(sieve.select(index))
        wanted = {
            n for n, each in enumerate(topics) if tree.match(each).direct or addressees[0] in members[n]
        }
        assert wanted <= set(selected)
        assert selected == sorted(set(selected))
        assert kept_entries(data, index) == [
            (topics[n], each) for n, each in enumerate(entries) if flags[n] & KEEP
        ]
        for number in selected:
            message, _, chosen = CODEC.decode(data, index.start + index.offsets[number])
            assert (message.topic_name, message.payload, chosen) == (topics[number], b"\0", members[number])
        matches += len(wanted)
        passed_over += len(topics) - len(selected)
    assert min(matches, passed_over) > 500

    for each in subscriptions:
        tree.unsubscribe(*each)
    _, data = batch_of(LEVELS, [()] * 5, [DIRECT] * 5)
    assert data.startswith(INDEXED)
    assert not sieve.select(read_index(data))


@pytest.mark.parametrize("topic_filter", ["t", "+", "$share/g/t"])
def test_session_that_arrives_while_a_batch_is_half_routed_gets_each_message_once(
    cluster, topic_filter, monkeypatch
):
    cluster.settings["capacity.grace_time"] = 0  # stopping does not wait long for the silent node
    a, cut = doomed_node(cluster)
    b = cluster.node()
    subscriber(a, topic_filter).disconnect()
    cut()
    subscriber(b, "pause/here", client_id="resident")
    log = b.broker._core.cluster.log
    half_routed, arrived = asyncio.Event(), asyncio.Event()

    async def wait_for_session(node_id):
        if log.applied & 0xFFFF == 2 and not half_routed.is_set():
            half_routed.set()
            await arrived.wait()
        return 0

    monkeypatch.setattr(sequencer, "TIME_SLICE_SECONDS", -1)  # the node yields after each entry
    log._slice_seconds = -1
    log._yield = wait_for_session
    batch = [("t", "0"), ("t", "1"), ("pause/here", ""), ("t", "2"), ("t", "3")]
    published = asyncio.run_coroutine_threadsafe(publish_all(b, batch, qos=1), cluster.thread.loop)
    wait_until(half_routed.is_set)
    device = resume(b)
    cluster.thread.loop.call_soon_threadsafe(arrived.set)
    published.result(60)
    expect_only(device, b.connect("publisher"), *"0123")

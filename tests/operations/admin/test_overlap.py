"""The copies that overlapping subscriptions get under each `protocol.overlap`, and what `explain` says."""

import pytest

from broker.packet.packets import Publish, Suback, Subscribe, SubscribeRequest


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize(
    ("overlap", "identifiers", "copies"),
    [
        ("merge", [1, 2, 0], [[1, 2]]),
        ("merge", [0, 0, 0], [[]]),
        ("per_subscription", [0, 0, 1], [[], [], [1]]),
        ("per_identifier", [1, 2, 0], [[], [1], [2]]),
        ("per_identifier", [1, 2, 1], [[1], [2]]),
        ("per_identifier", [0, 0, 0], [[]]),
    ],
)
def test_copies(start, overlap, identifiers, copies, qos):
    site = start(f"protocol.overlap={overlap}")
    peer = site.connect("c")

    async def receive_copies():
        for topic_filter, identifier in zip(["a/#", "a/+", "a/b"], identifiers, strict=True):
            properties = {"subscription_identifier": identifier} if identifier else {}
            peer.send(Subscribe(1, [SubscribeRequest(topic_filter, qos)], properties))
            await peer.expect(Suback)
        await site.broker.publish("a/b", qos=qos)
        packets = [await peer.expect(Publish) for _ in copies]
        await peer.expect_nothing()
        return sorted(list(each.properties.get("subscription_identifier", ())) for each in packets)

    assert site.run(receive_copies()) == copies
    assert ("per_identifier" in str(site.get("explain", client="c", topic="a/b"))) == (copies == [[1, 2]])

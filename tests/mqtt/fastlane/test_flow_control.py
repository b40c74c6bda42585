"""The fast lane slows and refuses publishers as the handlers do."""

from dataclasses import replace

import pytest

from broker import Config, HookBase, Limits
from broker.packet.codec import encode
from broker.packet.packets import Puback, Pubcomp, Publish, Pubrec, Pubrel
from tests.mqtt.fastlane.by_hand import BY_HAND, V5, joined, packets
from tests.support.peer import Clock, memory_broker, run_async
from tests.support.wire import turns

MESSAGES = 60
PER_READ = 10


class Allow(HookBase):
    def on_publish(self, client, message):
        return None


class ReadsStats(HookBase):
    """Makes the fast lane flush before every message."""

    def on_publish(self, client, message):
        assert self.observed.stats.connections == 2


async def reply(wire):
    """Answer the packets that a client has received, and return them."""
    received = packets(wire)
    replies = []
    for packet in received:
        if isinstance(packet, Publish):
            replies.append((Puback if packet.qos == 1 else Pubrec)(packet.packet_id))
        elif isinstance(packet, Pubrec) and not packet.reason_code:
            replies.append(Pubrel(packet.packet_id))
        elif isinstance(packet, Pubrel):
            replies.append(Pubcomp(packet.packet_id))
    if replies:
        wire.incoming.put_nowait(b"".join(encode(packet, V5) for packet in replies))
    await turns(10)
    return received


async def overfill(fast_lane, qos, policy, topics, hook_class):
    """Return the publisher's replies before and after the subscriber starts to read, and the payloads."""
    limits = Limits(maximum_queued_bytes=100_000, queue_full=policy)
    config = Config(capacity=replace(BY_HAND, fast_lane=fast_lane), limits=limits)
    hook = hook_class()
    async with memory_broker(config, clock=Clock(), hooks=[hook]) as broker:
        hook.observed = broker
        subscriber = await joined(broker, "s", "#", qos=qos)
        publisher = await joined(broker, "p")
        early, late, delivered = [], [], []
        publishes = [
            encode(Publish(f"t/{n % topics}", bytes([n]) * 3000, qos, packet_id=n + 1), V5)
            for n in range(MESSAGES)
        ]
        for first in range(0, MESSAGES, PER_READ):
            publisher.incoming.put_nowait(b"".join(publishes[first : first + PER_READ]))
            for _ in range(3):
                early += await reply(publisher)
        for _ in range(15):
            delivered += await reply(subscriber)
            late += await reply(publisher)
        return early, late, [packet.payload[0] for packet in delivered if isinstance(packet, Publish)]


def completed(replies):
    return [p.packet_id - 1 for p in replies if isinstance(p, Puback | Pubcomp) and not p.reason_code]


@pytest.mark.parametrize("hook_class", [HookBase, Allow, ReadsStats])
@pytest.mark.parametrize("topics", [1, 3])
@pytest.mark.parametrize("policy", ["slow_publishers", "refuse"])
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.usefixtures("no_time_slice")
@run_async
async def test_full_queue_has_the_same_effect_with_and_without_the_lane(qos, policy, topics, hook_class):
    early, late, payloads = await overfill(True, qos, policy, topics, hook_class)
    assert (early, late, payloads) == await overfill(False, qos, policy, topics, hook_class)
    assert 0 < len(completed(early)) < MESSAGES
    assert payloads == completed(early + late)
    assert (len(payloads) == MESSAGES) == (policy == "slow_publishers")

"""Many clients subscribe to `dev/#`, and the rules hide each other's topics."""

import pytest

from broker.core import read_cache
from broker.core.grants import UNRESTRICTED
from broker.packet.packets import Publish
from tests.support.made import hook
from tests.support.peer import Peer, memory_broker, run_async


class Site:
    def __init__(self):
        self.questions = 0
        self.owners = {}  # by topic, if that is not the user whom it names
        self.broker = memory_broker(hooks=hook(user_may_receive=self.may_receive))

    def may_receive(self, user_name, client_id, topic_name):
        self.questions += 1
        return user_name == self.owners.get(topic_name, topic_name.removeprefix("dev/"))

    async def connect(self, name, client_id=None):
        peer = Peer(self.broker)
        await peer.connect(client_id or name, user_name=name)
        await peer.subscribe("dev/#")
        return peer

    async def expect_only(self, topic_name, reader, others):
        await self.broker.publish(topic_name, b"x")
        assert (await reader.expect(Publish)).topic_name == topic_name
        for other in others:
            await other.expect_nothing()


@run_async
async def test_a_newcomer_does_not_make_the_broker_ask_about_the_others_again():
    count = 190  # which gives over 32,768 answers
    site = Site()
    async with site.broker:
        devices = [await site.connect(str(number)) for number in range(count)]
        for _ in range(2):
            site.questions = 0
            newcomer = await site.connect("newcomer")
            for number, device in enumerate(devices):
                await site.expect_only(f"dev/{number}", device, [])
        assert site.questions == count
        for device in (*devices, newcomer):
            await device.expect_nothing()


@pytest.mark.parametrize("max_bytes", [read_cache.MAX_BYTES, 0, 3 * read_cache.ENTRY_BYTES])
@run_async
async def test_a_change_of_rights_applies_to_the_next_message(monkeypatch, max_bytes):
    monkeypatch.setattr(read_cache, "MAX_BYTES", max_bytes)
    site = Site()
    async with site.broker:
        ann, bob = await site.connect("ann"), await site.connect("bob")
        for _ in range(3):
            await site.expect_only("dev/ann", ann, [bob])
            await site.expect_only("dev/bob", bob, [ann])
        site.owners["dev/ann"] = "bob"
        site.broker.ask_again()
        await site.expect_only("dev/ann", bob, [ann])
        await site.expect_only("dev/bob", bob, [ann])
        eve = await site.connect("eve", client_id="bob")
        await site.broker.publish("dev/bob", b"x")
        await site.expect_only("dev/eve", eve, [ann])


@pytest.mark.parametrize(
    "other_login", [("bob", "device", None), ("ann", "device", UNRESTRICTED), ("ann", "x", None)]
)
@pytest.mark.parametrize("is_allowed", [True, False])
def test_an_answer_holds_for_one_login_and_one_topic(other_login, is_allowed):
    cache = read_cache.ReadCache()
    cache.put("ann", "device", None, "a", is_allowed)
    assert cache.get("ann", "device", None, "a") is is_allowed
    assert cache.get(*other_login, "a") is None
    cache.put(*other_login, "b", is_allowed)
    assert cache.get(*other_login, "a") is None
    assert cache.get("ann", "device", None, "b") is None

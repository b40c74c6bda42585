"""A publish hook knows who has sent a message, and the message that it returns is the one published."""

from datetime import UTC, datetime

import pytest

from broker import Message
from broker.packet.packets import Publish
from tests.hook.triggers import STYLES, in_style
from tests.support.made import NEVER_WAITS, hook
from tests.support.peer import Peer, memory_broker, run_async


def styles_of(*events):
    return [(event, each) for event in events for each in (["function"] if event in NEVER_WAITS else STYLES)]


def mask(client, message):
    return message.with_(payload="***")


@pytest.mark.parametrize(("event", "style"), styles_of("on_publish", "on_accepted"))
@pytest.mark.parametrize("qos", [0, 1, 2])
@run_async
async def test_returned_message_is_published(event, style, qos):
    async with memory_broker(hooks=[hook(**{event: in_style(style, mask)})]) as broker:
        reader, writer = Peer(broker), Peer(broker)
        await reader.connect("r")
        await reader.subscribe("t")
        await writer.connect("w")
        for retain in (False, True):
            await writer.publish("t", b"secret", qos=qos, retain=retain)
            assert (await reader.expect(Publish)).payload == b"***"
        assert (await broker.get_retained("t")).payload == b"***"


@pytest.mark.parametrize("masked", [("$queue/a", "$queue/b"), ("$queue/a",)])
@run_async
async def test_message_for_several_queues_is_changed_for_all_or_refused(masked):
    guard = hook(on_publish=lambda client, message: message.topic not in masked or mask(client, message))
    async with memory_broker(hooks=[guard]) as broker:
        reader, writer = Peer(broker), Peer(broker)
        await reader.connect("r")
        await reader.subscribe("$queue/a")
        await writer.connect("w")
        code = await writer.publish("$queue/a,b", b"secret", qos=1)
        if len(masked) == 1:
            assert code == 0x87
        else:
            assert (await reader.expect(Publish)).payload == b"***"


@pytest.mark.parametrize(
    ("event", "style"), styles_of("on_publish", "on_publish_received", "on_accepted", "on_taken")
)
@pytest.mark.parametrize("topic", ["t", "$queue/a,b"])
@pytest.mark.parametrize("user_name", ["guest", None])
@run_async
async def test_message_in_a_publish_hook_has_its_sender_and_time(event, style, topic, user_name):
    seen = []

    def look(client, message, *_):
        seen.append((message.user_name, message.with_(qos=0).user_name, message.received_at))
        return message if event == "on_publish_received" else None

    hooks = [hook(on_publish=in_style(style, mask)), hook(**{event: in_style(style, look)})]
    async with memory_broker(hooks=hooks) as broker:
        peer = Peer(broker)
        await peer.connect("c", user_name=user_name)
        before = datetime.now(UTC)
        assert await peer.publish(topic, qos=1) < 0x80
    assert {each[:2] for each in seen} == {(user_name, user_name)}
    assert abs((seen[0][2] - before).total_seconds()) < 600


@pytest.mark.parametrize("name", ["id", "user_name", "received_at"])
@run_async
async def test_value_that_the_broker_does_not_know_cannot_be_read(name):
    async with memory_broker(hooks=[hook(on_publish=mask), hook(on_publish=lambda *_: True)]) as broker:
        messages = broker.subscribe("t")
        peer = Peer(broker)
        await peer.connect("c", user_name="ann")
        await peer.publish("t", qos=1, retain=True)
        for message in (await anext(messages), await broker.get_retained("t"), Message("t")):
            with pytest.raises(AttributeError, match="only in a handler"):
                getattr(message, name)

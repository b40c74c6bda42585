"""No user code changes another party's message."""

import asyncio
import inspect
from contextlib import AsyncExitStack, suppress
from dataclasses import FrozenInstanceError

import pytest

from broker import (
    BackgroundBroker,
    Broker,
    Capacity,
    Config,
    Message,
    NotAuthorized,
    RemoteBroker,
    RemoteQueues,
)
from broker.packet.packets import Puback, Publish
from broker.testing import MqttBroker
from tests.support.made import hook
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.waiting import until, wait_until

IS_COMPILED = not inspect.isfunction(Message.copy)  # its fields then take only their declared types
SENT = ("t", b"secret", [("k", "v")])
CHANGED = ("u", b"hidden", [("k", "v"), ("added", "1")])


def properties():
    return {"user_property": [("k", "v")]}


def change(message):
    message.properties["user_property"].append(("added", "1"))
    with suppress(FrozenInstanceError):  # the kit's records
        message.topic_name = "u"
        message.payload = b"hidden"
    return message


def content(message):
    """Leave out the User Properties that a queue adds."""
    pairs = [pair for pair in message.properties["user_property"] if pair[0] in ("k", "added")]
    return message.topic_name, message.payload, pairs


async def connect(broker, client_id, *topic_filters, qos=1):
    peer = Peer(broker)
    await peer.connect(client_id)
    if topic_filters:
        await peer.subscribe(*topic_filters, qos=qos)
    return peer


class Scene:
    """A retained message, two subscribers and an unread subscription. A row adds the user code."""

    def __init__(self, stack):
        self.stack = stack
        self.changed = []

    def change(self, message):
        self.changed.append(change(message))
        return message

    async def start(self, **events):
        broker = Broker(listen=["memory:", "tcp://127.0.0.1:0"], hooks=[hook(**events)] if events else [])
        self.broker = await self.stack.enter_async_context(broker)
        self.address = next(each for each in broker.addresses if each.startswith("tcp"))
        self.peers = [await connect(broker, name, "t", "u") for name in ("first", "second")]
        self.local = broker.subscribe("+")
        self.publisher = await connect(broker, "publisher")
        return broker

    async def remote(self):
        return await self.stack.enter_async_context(RemoteBroker(self.address))

    async def publish(self, topic_name="t"):
        assert (
            await self.publisher.publish(topic_name, b"secret", 1, retain=True, properties=properties()) == 0
        )

    async def check(self, expected):
        await until(lambda: self.changed, "the user code got no message")
        for peer in self.peers:
            assert content(await peer.expect(Publish)) == expected
        assert content(await anext(self.local)) == expected
        late = await connect(self.broker, "late", "t", "u")
        assert content(await late.expect(Publish)) == expected
        assert list(map(content, await self.broker.list_retained("+"))) == [expected]


def in_hook(event, *, later=False, waits=False):
    """The hook changes its message during the call, or keeps it and does so *later*."""

    async def row(scene):
        kept = []

        def call(*args):
            message = next(each for each in args if isinstance(each, Message))
            (kept.append if later else scene.change)(message)
            return message if event in ("on_publish_received", "on_publish_deliver") else None

        async def wait_and_call(*args):
            await asyncio.sleep(0)
            return call(*args)

        await scene.start(**{event: wait_and_call if waits else call})
        await scene.publish()
        for message in kept:
            scene.change(message)

    return row


def in_returned_copy(event):
    async def row(scene):
        kept = []
        await scene.start(**{event: lambda _, message: kept.append(message.with_()) or kept[-1]})
        await scene.publish()
        for message in kept:
            scene.change(message)

    return row


def in_delivery(prepare):
    async def row(scene):
        def deliver(client_id, message):
            return scene.change(prepare(message)) if client_id == "guest" else message

        broker = await scene.start(on_publish_deliver=deliver)
        guest = await connect(broker, "guest", "t")
        await scene.publish()
        assert content(await guest.expect(Publish)) == CHANGED
        await guest.subscribe("t")
        assert content(await guest.expect(Publish)) == CHANGED  # the retained value

    return row


async def on_acknowledged(scene):
    broker = await scene.start(on_acknowledged=lambda _, message, *__: scene.change(message))
    guest = await connect(broker, "guest", "t")
    await scene.publish()
    guest.send(Puback((await guest.expect(Publish)).packet_id))


async def on_dropped(scene):
    broker = await scene.start(
        can_read=lambda client_id, _: client_id != "guest",
        on_dropped=lambda _, message, __: scene.change(message),
    )
    await connect(broker, "guest", "t")
    await scene.publish()


async def store_retained(scene):
    stored = []

    def store(message):
        stored.append(Message("t", b"secret", 1, True, properties()))
        scene.change(message)

    await scene.start(store_retained=store, get_retained=lambda _: stored)
    await scene.publish()


async def get_retained_hook(scene):
    stored = []
    broker = await scene.start(store_retained=stored.append, get_retained=lambda _: stored)
    await scene.publish()
    scene.change(await broker.get_retained("t"))


def in_program(use, *, remote=False):
    """*use* gets the scene, and the embedded or a remote broker."""

    async def row(scene):
        broker = await scene.start()
        await use(scene, await scene.remote() if remote else broker)

    return row


async def subscription(scene, broker):
    async with broker.subscribe("t") as messages, broker.subscribe("t") as others:
        await scene.publish()
        scene.change(await anext(messages))
        assert content(await anext(others)) == SENT
        await scene.publish()  # equal packets share their decoded properties
        assert content(await anext(messages)) == SENT
    for peer in scene.peers:
        await peer.expect(Publish)


async def get_retained(scene, broker):
    await scene.publish()
    scene.change(await broker.get_retained("t"))
    assert content(await broker.get_retained("t")) == SENT


async def list_retained(scene, broker):
    await scene.publish()
    scene.change(*await broker.list_retained("t"))


async def published_properties(scene, broker):
    message = Message("t", b"secret", properties=properties())
    await broker.publish("t", message.payload, qos=1, retain=True, properties=message.properties)
    scene.change(message)


async def answer(scene, broker):
    device = await connect(scene.broker, "device", "ask/device")
    request = asyncio.create_task(broker.request("ask/device", reply_topic="t"))
    await device.expect(Publish)
    await scene.publish()
    scene.change(await request)


def in_handler(*, remote=False, middleware=False):
    async def row(scene):
        broker = await scene.start()
        app = RemoteBroker(scene.address) if remote else broker
        seen = []

        if middleware:

            @app.middleware
            async def around(call):
                seen.append(content(call.messages[0]))
                scene.change(call.messages[0])
                yield

        @app.on("t", on_failure="wait")
        async def fails_once(message: Message):
            if not middleware:
                seen.append(content(message))
                scene.change(message)
            if len(seen) < 3:
                raise RuntimeError("again")

        @app.on("t")
        async def other(message: Message):
            if not middleware:
                seen.append(content(message))

        if remote:
            await scene.stack.enter_async_context(app)
        await scene.publish()
        await until(lambda: len(seen) >= 3, "the handler was not called again")
        assert seen == [SENT] * len(seen)

    return row


def in_queue(*, remote=False):
    async def row(scene):
        queues = (await scene.start()).queues
        if remote:
            queues = await scene.stack.enter_async_context(RemoteQueues(scene.address))
        given = Message("", properties=properties())
        async with queues.subscribe("one", "jobs") as jobs, queues.subscribe("two", "jobs") as others:
            await queues.publish("shop", "jobs", b"secret", properties=given.properties)
            scene.change(given)
            job = await anext(jobs)
            scene.change(job.message)
            await job.retry(delay=0)
            for session in (jobs, others):
                assert content((await anext(session)).message) == ("$queue/jobs", *SENT[1:])
        await scene.publish()

    return row


async def stream(scene, broker):
    await broker.streams.record("t")
    await scene.publish()
    for _ in range(2):
        async with broker.streams.subscribe("t", start="oldest") as records:
            message = (await anext(records)).message
            assert content(message) == SENT
            scene.change(message)


BEFORE_ROUTING = ("on_publish", "on_publish_received", "on_accepted", "on_taken")
# The user code, and what all other parties get. Before routing, a hook's assignment is meant for all of them.
PLACES = {
    **{event: (in_hook(event), CHANGED) for event in BEFORE_ROUTING},
    **{f"{event}, waiting": (in_hook(event, waits=True), CHANGED) for event in BEFORE_ROUTING[:2]},
    **{
        f"{event}, later": (in_hook(event, later=True), SENT)
        for event in (*BEFORE_ROUTING, "on_publish_deliver", "on_delivered")
    },
    "on_publish, waiting, later": (in_hook("on_publish", waits=True, later=True), SENT),
    "on_publish_received, returned copy": (in_returned_copy("on_publish_received"), SENT),
    "on_publish_deliver, returned copy": (in_returned_copy("on_publish_deliver"), SENT),
    "on_publish_deliver": (in_delivery(lambda message: message), SENT),
    "on_publish_deliver, with_": (in_delivery(Message.with_), SENT),
    "on_delivered": (in_hook("on_delivered"), SENT),
    "on_acknowledged": (on_acknowledged, SENT),
    "on_dropped": (on_dropped, SENT),
    "store_retained": (store_retained, SENT),
    "get_retained hook": (get_retained_hook, SENT),
    **{
        f"{use.__name__}{', remote' * remote}": (in_program(use, remote=remote), SENT)
        for use in (subscription, get_retained, published_properties, answer)
        for remote in (False, True)
    },
    "list_retained": (in_program(list_retained), SENT),
    "stream": (in_program(stream), SENT),
    "handler": (in_handler(), SENT),
    "handler, remote": (in_handler(remote=True), SENT),
    "middleware": (in_handler(middleware=True), SENT),
    "queue": (in_queue(), SENT),
    "queue, remote": (in_queue(remote=True), SENT),
}


@pytest.mark.parametrize(("row", "expected"), PLACES.values(), ids=PLACES)
@run_async
async def test_user_code_changes_only_its_own_message(row, expected):
    async with AsyncExitStack() as stack:
        scene = Scene(stack)
        await row(scene)
        await scene.check(expected)


@pytest.mark.parametrize("call", ["expect", "messages", "get_retained", "publish"])
@run_async
async def test_a_test_changes_only_its_own_message(call):
    async with MqttBroker() as kit, RemoteBroker(kit.broker.addresses[0]) as device:
        local = kit.broker.subscribe("t")
        given = Message("t", properties=properties())
        publish = kit.publish if call == "publish" else device.publish
        await publish("t", b"secret", qos=1, retain=True, properties=given.properties)
        if call == "publish":
            change(given)
        else:
            change(kit.messages[0] if call == "messages" else await getattr(kit, call)("t"))
            assert content(kit.messages[0]) == SENT
        assert content(await anext(local)) == content(await kit.get_retained("t")) == SENT


def test_a_callback_changes_only_its_own_message():
    changed = []
    with BackgroundBroker(listen="memory:") as broker, broker.subscribe("t") as others:
        broker.subscribe("t", lambda message: changed.append(change(message)))
        broker.publish("t", b"secret", retain=True, properties=properties())
        wait_until(lambda: changed, "the callback got no message")
        assert content(others.get(30)) == content(broker.get_retained("t")) == SENT


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("names", [("staff", "guest"), ("guest", "staff")])
@run_async
async def test_assignment_in_a_delivery_hook_reaches_only_its_subscriber(names, qos):
    def hide(client_id, message):
        if client_id == "guest":
            message.payload = b"hidden"
        return message

    async with memory_broker(hooks=[hook(on_publish_deliver=hide)]) as broker:
        peers = {name: await connect(broker, name, "#", qos=qos) for name in names}
        await (await connect(broker, "p")).publish("t", b"secret", qos)
        assert (await peers["staff"].expect(Publish)).payload == b"secret"
        assert (await peers["guest"].expect(Publish)).payload == b"hidden"


INVALID = [
    ("payload", "text", 0x83),
    ("topic_name", "a/+", 0x90),
    ("topic", "a/+", 0x90),
    ("topic_name", "", 0x90),
    ("topic_name", None, 0x83),
    ("qos", 3, 0x83),
    ("properties", {"user_property": [("k", 1)]}, 0x83),
]


def assigning(event, field, value, waits):
    def assign(_, message, *__):
        setattr(message, field, value)
        return message if event in ("on_publish_received", "on_publish_deliver") else None

    async def wait_and_assign(*args):
        await asyncio.sleep(0)
        return assign(*args)

    return hook(**{event: wait_and_assign if waits else assign})


ASSIGNING = [(event, False) for event in (*BEFORE_ROUTING, "on_publish_deliver")]
ASSIGNING += [(event, True) for event in BEFORE_ROUTING[:2]]


@pytest.mark.parametrize("fast_lane", [True, False])
@pytest.mark.parametrize(("event", "waits"), ASSIGNING)
@run_async
async def test_invalid_assignment_refuses_the_message_and_names_the_hook(event, waits, fast_lane, caplog):
    for field, value, code in INVALID:
        caplog.clear()
        config = Config(capacity=Capacity(fast_lane=fast_lane))
        async with memory_broker(config, hooks=[assigning(event, field, value, waits)]) as broker:
            subscriber = await connect(broker, "s", "#")
            publisher = await connect(broker, "p")
            answer = await publisher.publish("t", b"x", 1)
            # The compiled build rejects a wrong type in the assignment itself, which also gives 0x83.
            assert answer == (0 if event == "on_publish_deliver" else code), field
            await subscriber.expect_nothing()
        logged = [each.getMessage() for each in caplog.records if each.name == "broker.hook"]
        assert any("Made" in text and event in text for text in logged), field


@pytest.mark.parametrize(("event", "waits"), ASSIGNING)
@pytest.mark.parametrize("kind", [bytes] if IS_COMPILED else [bytes, bytearray, memoryview])
@run_async
async def test_valid_assignment_reaches_the_subscriber(event, waits, kind):
    async with memory_broker(hooks=[assigning(event, "payload", kind(b"new"), waits)]) as broker:
        subscriber = await connect(broker, "s", "#")
        assert await (await connect(broker, "p")).publish("t", b"x", 1) == 0
        assert (await subscriber.expect(Publish)).payload == b"new"


@pytest.mark.parametrize(("event", "waits"), ASSIGNING)
@run_async
async def test_topic_can_be_assigned_by_its_short_name(event, waits):
    async with memory_broker(hooks=[assigning(event, "topic", "v2/t", waits)]) as broker:
        subscriber = await connect(broker, "s", "#")
        assert await (await connect(broker, "p")).publish("t", b"x", 1) == 0
        assert (await subscriber.expect(Publish)).topic_name == "v2/t"


@run_async
async def test_refusal_reports_the_message_as_it_was_sent_with_its_mark():
    reported = []

    def refuse(client, message):
        message.mark = "seen"
        change(message)
        raise NotAuthorized("no")

    def report(_, message, *__):
        reported.append((content(message), message.mark))
        change(message)

    hooks = [
        hook(on_accepted=lambda *_: None, on_taken_back=report),
        hook(on_accepted=refuse, on_dropped=report),
    ]
    async with memory_broker(hooks=hooks) as broker:
        assert await (await connect(broker, "p")).publish("t", b"secret", 1, properties=properties()) == 0x87
    assert reported == [(SENT, "seen")] * 2


@run_async
async def test_mark_passes_from_each_event_to_the_next():
    marks = []

    def stamp(event):
        def call(_, message, *__):
            marks.append(message.mark)
            message.mark = event
            return message if event in ("on_publish_received", "on_publish_deliver") else None

        return call

    events = (*BEFORE_ROUTING, "on_publish_deliver", "on_delivered", "on_acknowledged")
    async with memory_broker(hooks=[hook(**{event: stamp(event) for event in events})]) as broker:
        subscriber = await connect(broker, "s", "t")
        await (await connect(broker, "p")).publish("t", b"x", 1)
        subscriber.send(Puback((await subscriber.expect(Publish)).packet_id))
        await subscriber.expect_nothing()
    assert marks == [None, *events[:-1]]


@pytest.mark.skipif(IS_COMPILED, reason="a compiled class has no subclasses")
@run_async
async def test_subclass_that_a_hook_returns_reaches_later_hooks():
    class Tenant(Message):
        def __init__(self, message, tenant):
            super().__init__(message.topic_name, message.payload, message.qos)
            self.tenant = tenant

    def deliver(client_id, message):
        message.payload = f"{message.tenant} {client_id}".encode()
        message.tenant = "changed"
        return message

    hooks = [hook(on_publish_received=lambda _, message: Tenant(message, "acme"))]
    async with memory_broker(hooks=[*hooks, hook(on_publish_deliver=deliver)]) as broker:
        subscribers = {name: await connect(broker, name, "#") for name in "ab"}
        assert await (await connect(broker, "p")).publish("t", b"x", 1) == 0
        for name, subscriber in subscribers.items():
            assert (await subscriber.expect(Publish)).payload == f"acme {name}".encode()


@pytest.mark.skipif(IS_COMPILED, reason="the assignment itself fails")
@run_async
async def test_none_removes_the_properties():
    async with memory_broker(hooks=[assigning("on_publish_deliver", "properties", None, False)]) as broker:
        subscriber = await connect(broker, "s", "#")
        await broker.publish("t", b"x", properties=properties())
        assert not (await subscriber.expect(Publish)).properties


@run_async
async def test_log_names_the_invalid_property(caplog):
    invalid = {"content_type": "a", "message_expiry_interval": 60.0}
    async with memory_broker(hooks=[assigning("on_publish", "properties", invalid, False)]) as broker:
        assert await (await connect(broker, "p")).publish("t", b"x", 1) == 0x83
    assert "the property 'message_expiry_interval' is invalid" in caplog.text

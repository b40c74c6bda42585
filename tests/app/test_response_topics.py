"""A sender cannot direct a handler's result to the topics of others."""

import pytest

from broker import Broker, Permissions
from broker.config import Bridge, BridgeTopic, Config, load
from broker.packet.packets import Puback, Publish, Will
from tests.app.support import ANY_PORT
from tests.auth.acl.support import KEEP, leave, login, serving
from tests.support.made import hook
from tests.support.peer import Clock, run_async
from tests.support.waiting import until

ASK = "pattern write ask\n"


def record_response_topics(broker):
    seen = []
    broker.on("ask", name="ask")(lambda message: seen.append(message.properties.get("response_topic")))
    return seen


async def keeps(broker, peer, response_topic):
    seen = record_response_topics(broker)
    peer.send(Publish("ask", b"", 1, packet_id=1, properties={"response_topic": response_topic}))
    await peer.expect(Puback)
    return await until(lambda: seen) == [response_topic]


@pytest.mark.parametrize(
    ("rules", "user_name", "client_id", "response_topic", "is_kept"),
    [
        ("pattern read cmd/%c", None, "pump", "cmd/pump", True),
        ("pattern read %u/#", "pump", "id", "pump/answers", True),
        ("user pump\ntopic read cmd/pump", "pump", "id", "cmd/pump", True),
        ("topic read cmd/#", None, "cmd", "cmd/door", False),
        ("topic read cmd/#", None, "door", "cmd/door", False),
        ("topic read cmd/door", None, "door", "cmd/door", False),
        ("pattern read home/cmd/#", "cmd", "id", "home/cmd/door", False),
        ("user cmd\ntopic read cmd/#", "cmd", "id", "cmd/door", False),
        ("user door\ntopic read cmd/+", "door", "id", "cmd/door", False),
    ],
)
@run_async
async def test_rule_of_a_file_must_be_personal(
    tmp_path, rules, user_name, client_id, response_topic, is_kept
):
    async with serving(tmp_path, ASK + rules, hooks=[hook(on_connect=lambda *_: True)]) as broker:
        peer = await login(broker, user_name, client_id=client_id)
        assert await keeps(broker, peer, response_topic) == is_kept


@pytest.mark.parametrize(
    ("user_name", "response_topic", "is_kept"),
    [
        ("pump", "cmd/pump", True),
        ("pump", "pump/answers/1", True),
        ("news", "news/today", False),
        ("today", "news/today", False),
        ("all", "cmd/all", False),
        ("cmd", "cmd/all", False),
    ],
)
@run_async
async def test_permission_of_a_login_must_be_personal(user_name, response_topic, is_kept):
    broker = Broker(listen="memory:")

    @broker.login
    async def admit(user_name):
        own = [f"cmd/{user_name}", f"{user_name}/answers/#", "cmd/all", "news/#"]
        return Permissions(publish="ask", subscribe="#" if user_name == "monitor" else own)

    async with broker:
        await login(broker, "monitor", "cmd/#", "pump/#")
        await login(broker, "door", "cmd/#")
        assert await keeps(broker, await login(broker, user_name), response_topic) == is_kept


@pytest.mark.parametrize(("has_login", "expected"), [(True, None), (False, "cmd/door")])
@run_async
async def test_restored_will_has_no_more_rights_than_its_login(tmp_path, has_login, expected):
    clock = Clock()
    broker = Broker(listen="memory:", store=tmp_path / "broker.db", clock=clock)
    if has_login:
        broker.login(lambda: Permissions(publish="ask"))
    seen = record_response_topics(broker)
    will = Will("ask", b"", properties={"will_delay_interval": 600, "response_topic": "cmd/door"})
    async with broker:
        await login(broker, "pump", will=will, **KEEP)
    async with broker:
        clock.now += 601
        await broker.sweep()
        assert await until(lambda: seen) == [expected]


@run_async
async def test_will_cannot_ask_for_a_reserved_topic():
    async with Broker(listen="memory:") as broker:
        seen = record_response_topics(broker)
        will = Will("ask", b"", properties={"response_topic": "$SYS/broker/version"})
        await leave(broker, await login(broker, "pump", will=will), "pump")
        assert await until(lambda: seen) == [None]


@pytest.mark.parametrize("hooks", [[], [hook(on_connect=lambda *_: True)]])
@pytest.mark.parametrize("has_login", [True, False])
@run_async
async def test_bridged_message_is_limited_by_the_rules(has_login, hooks):
    directions = {"ask": "in", "both/#": "both", "out/#": "out"}
    topics = tuple(BridgeTopic(filter=each, direction=directions[each]) for each in directions)
    async with Broker(listen=ANY_PORT) as cloud:
        bridge = Bridge(name="cloud", address=cloud.addresses[0], topics=topics)
        edge = Broker(Config(bridges=(bridge,)), listen=[], hooks=hooks)
        if has_login:
            edge.login(lambda: Permissions())
        seen = record_response_topics(edge)
        await cloud.publish("both/ready", "1", retain=True)
        ready = edge.subscribe("both/ready")
        async with edge:
            await anext(ready)
            for topic_name in ("both/1", "$reply/1", "out/1", "cmd/door"):
                await cloud.publish("ask", qos=1, properties={"response_topic": topic_name})
            await until(lambda: len(seen) == 4)
    assert seen == ["both/1", "$reply/1", None if has_login else "out/1", None]


@pytest.mark.parametrize("event", ["on_publish", "on_publish_received"])
@pytest.mark.parametrize(
    ("response_topic", "is_kept"),
    [("$reply/1", True), ("cmd/pump", True), ("mine", True), ("cmd/door", False), ("set/door", False)],
)
@run_async
async def test_answer_cannot_reach_others_past_a_publish_hook(event, response_topic, is_kept):
    methods = {"on_publish": lambda *_: True, "on_publish_received": lambda *arguments: arguments[-1]}
    broker = Broker(listen="memory:", hooks=[hook(on_connect=lambda *_: True, **{event: methods[event]})])
    broker.on("set/{device}", name="set")(lambda device: None)
    async with broker:
        await login(broker, "door", "cmd/#")
        assert await keeps(broker, await login(broker, "pump", "mine"), response_topic) == is_kept


@pytest.mark.parametrize("response_topic", ["$queue/bq", "$queue/jobs,bq"])
@pytest.mark.parametrize("client_id", ["deploy", "pump"])
@run_async
async def test_only_its_publishers_direct_an_answer_to_the_broadcast_queue(client_id, response_topic):
    config = load(environ={}, sets=["broadcast.publishers=deploy"])
    async with Broker(config, listen="memory:") as broker:
        peer = await login(broker, None, client_id=client_id)
        assert await keeps(broker, peer, response_topic) == (client_id == "deploy")


@pytest.mark.parametrize(
    ("verdict", "events", "response_topic", "is_answered"),
    [
        (True, ["on_publish"], "cmd/valve", False),
        (True, ["on_publish"], "$queue/jobs", False),
        (True, ["on_publish"], "cmd/pump", True),
        (True, ["on_publish"], "$reply/1", True),
        (True, ["on_publish"], "answers", False),
        (True, [], "cmd/valve", True),
        (True, ["on_publish", "may_publish"], "cmd/valve", True),
        (Permissions(publish="#", subscribe="#"), ["on_publish"], "cmd/valve", True),
    ],
)
@run_async
async def test_login_lets_no_answer_pass_a_publish_hook(verdict, events, response_topic, is_answered):
    broker = Broker(listen="memory:", hooks=hook(**dict.fromkeys(events, lambda *_: True)))
    broker.login(lambda user_name: verdict)
    seen = record_response_topics(broker)
    async with broker:
        await login(broker, "valve", "cmd/#")
        await login(broker, "pump", "answers", client_id="reader")
        for client_id in ("first", "second"):
            peer = await login(broker, "pump", client_id=client_id)
            await peer.publish("ask", qos=1, properties={"response_topic": response_topic})
        await until(lambda: len(seen) == 2)

    assert seen == [response_topic if is_answered else None] * 2

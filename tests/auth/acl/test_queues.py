"""ACL files with queues and streams."""

import pytest

from broker import Version
from broker.packet.packets import Publish, Suback, Subscribe, SubscribeRequest
from tests.auth.acl.support import KEEP, change_rules, leave, login, publish_together, received, serving
from tests.support.peer import Peer, run_async

RULES = "user bob\ntopic $queue/#\ntopic #\nuser ann\ntopic $queue/jobs\ntopic open\n"
REVOKED = RULES + "topic deny $queue/jobs\ntopic deny open\ntopic other\n"


@run_async
async def test_each_queue_and_stream_needs_its_own_rule(tmp_path):
    async with serving(tmp_path, RULES + "topic #\ntopic deny secret") as broker:
        ann = await login(broker, "ann")
        refused = ["$queue/b", "$share/g/$queue/b", "$stream/$queue/b", "$stream/secret", "$stream/@1/secret"]
        assert (await ann.subscribe(*refused)).reason_codes == [0x87] * 5
        assert await publish_together(ann, ["$queue/jobs,b", "$queue/b", "$queue/jobs"]) == [0x87, 0x87, 0]
        await ann.subscribe("$queue/jobs")
        assert await received(ann) == ["$queue/jobs"]


@pytest.mark.parametrize(
    ("prefix", "topic"), [("", "$queue/jobs"), ("$share/g/", "$queue/jobs"), ("$stream/", "open")]
)
@run_async
async def test_revoked_subscription_pauses_and_loses_nothing(tmp_path, prefix, topic):
    async with serving(tmp_path, RULES) as broker:
        ann = await login(broker, "ann", prefix + topic, **KEEP)
        bob = await login(broker, "bob")
        await publish_together(bob, [topic])
        await ann.expect(Publish)
        await change_rules(broker, tmp_path, REVOKED)
        await publish_together(bob, [topic] * 2)
        assert await received(ann) == []
        await leave(broker, ann, "ann")
        ann = await login(broker, "ann", **KEEP)
        assert await received(ann) == []
        await change_rules(broker, tmp_path, RULES)
        assert await received(ann) == [topic] * 3


@run_async
async def test_rest_of_the_group_takes_over_from_a_revoked_member(tmp_path):
    async with serving(tmp_path, RULES) as broker:
        members = [await login(broker, name, "$share/g/$queue/jobs") for name in ("ann", "bob")]
        await change_rules(broker, tmp_path, REVOKED)
        for _ in range(4):
            await broker.queues.publish("p", "jobs", "x")
        assert [len(await received(member)) for member in members] == [0, 4]


@pytest.mark.parametrize(("prefix", "dead"), [("", []), ("$share/g/", ["secret"])])
@run_async
async def test_message_copied_into_a_queue_keeps_its_protection(tmp_path, prefix, dead):
    async with serving(tmp_path, RULES, "queues.rules=+=jobs") as broker:
        ann = await login(broker, "ann", prefix + "$queue/jobs")
        await publish_together(await login(broker, "bob"), ["secret", "open"])
        assert await received(ann) == ["open"]
        assert await received(await login(broker, "bob", "$queue/jobs.dead")) == dead


@run_async
async def test_busy_queue_still_checks_each_publisher(tmp_path):
    topics = ["$queue/jobs"] * 10 + ["$queue/b,jobs"] * 10
    async with serving(tmp_path, "pattern $queue/+\nuser ann\ntopic deny $queue/jobs") as broker:
        assert await publish_together(await login(broker, "bob"), topics) == [0] * 20
        assert await publish_together(await login(broker, "ann"), topics) == [0x87] * 20
        peer = Peer(broker, Version.MQTT_3_1_1)
        await peer.connect("old", user_name="ann")
        peer.send(*(Publish("$queue/b,jobs", b"x", 1, packet_id=number) for number in range(1, 11)))
        await peer.expect_end()
        assert len(await received(await login(broker, "eve", "$queue/jobs"))) == 20


SEEK = {"user_property": [("seek", "newest")]}


@pytest.mark.parametrize(
    ("rule", "joins", "moves"),
    [
        ("", True, True),
        ("topic deny $share/#", False, False),
        ("pattern deny $share/+/$queue/jobs", False, False),
        ("topic deny $share/other/#", True, True),
        ("topic deny $seek/#", True, False),
        ("topic read $share/g/#\npattern deny $share/#", True, True),
    ],
)
@run_async
async def test_joining_and_moving_a_group_can_be_denied(tmp_path, caplog, rule, joins, moves):
    async with serving(tmp_path, RULES + rule) as broker:
        ann = await login(broker, "ann", "$queue/jobs")
        for properties, is_allowed in (({}, joins), (SEEK, moves)):
            ann.send(Subscribe(1, [SubscribeRequest("$share/g/$queue/jobs", 1)], properties))
            assert (await ann.expect(Suback)).reason_codes == [1 if is_allowed else 0x87]
    assert ("of 'ann' refused: the client may not" in caplog.text) is not (joins and moves)
    assert ("'ann' moved group 'g' of $queue/jobs" in caplog.text) is moves


@run_async
async def test_member_that_is_denied_its_group_takes_no_more_jobs(tmp_path, caplog):
    async with serving(tmp_path, RULES) as broker:
        ann = await login(broker, "ann", "$share/g/$queue/jobs", **KEEP)
        bob = await login(broker, "bob")
        await change_rules(broker, tmp_path, RULES + "topic deny $share/#")
        await publish_together(bob, ["$queue/jobs"])
        assert await received(ann) == []
        assert "'ann' gets no more jobs, because it may no longer be in group 'g'" in caplog.text
        await leave(broker, ann, "ann")
        ann = await login(broker, "ann", **KEEP)
        assert await received(ann) == []
        await change_rules(broker, tmp_path, RULES)
        assert await received(ann) == ["$queue/jobs"]

"""Read permissions for live, shared and waiting messages, and changes to them."""

import asyncio

import pytest

from broker import AuthStep, ConfigError
from broker.core.router import MAX_OFFLINE_AT_ONCE
from broker.packet.packets import Auth, Puback, Pubcomp, Publish, Pubrel
from tests.auth.acl.support import KEEP, change_rules, leave, login, publish_together, received, serving
from tests.support.made import hook
from tests.support.peer import message_bytes, run_async

ALL = "user pub\ntopic write #\nuser bob\ntopic #\nuser ann\ntopic #\n"
NO_SECRET = ALL + "topic deny secret\n"
MIXED = ["a", "secret", "b"] * 10
ONE_AT_A_TIME = {"properties": {"receive_maximum": 1}}


@pytest.mark.parametrize("fast_lane", ["true", "false"])
@pytest.mark.parametrize("qos", [0, 1, 2])
@run_async
async def test_reload_applies_to_cached_routes(tmp_path, qos, fast_lane):
    async with serving(tmp_path, ALL, f"capacity.fast_lane={fast_lane}") as broker:
        ann, bob = [await login(broker, name, "#") for name in ("ann", "bob")]
        publisher = await login(broker, "pub")
        for rules, for_ann, for_bob in (
            (ALL, 4, 4),
            (NO_SECRET, 0, 4),
            ("pattern read #", 0, 0),
            (ALL, 4, 4),
        ):
            await change_rules(broker, tmp_path, rules)
            for _ in range(4):
                await publisher.publish("secret", qos=qos)
                await publisher.expect_nothing()
            assert (len(await received(ann)), len(await received(bob))) == (for_ann, for_bob)


@run_async
async def test_broken_file_leaves_the_rules_in_force(tmp_path):
    async with serving(tmp_path, NO_SECRET) as broker:
        with pytest.raises(ConfigError, match="line 7"):
            await change_rules(broker, tmp_path, ALL + "topik a")
        assert await publish_together(await login(broker, "ann"), ["a", "secret"]) == [0x10, 0x87]


@run_async
async def test_answers_are_cached_and_failures_are_not(tmp_path):
    asked = []

    def user_may_receive(user_name, client_id, topic_name):
        asked.append(topic_name)
        if len(asked) == 1:
            raise OSError("the rule database is down")
        return topic_name != "secret"

    async with serving(tmp_path, None, hooks=[hook(user_may_receive=user_may_receive)]) as broker:
        ann = await login(broker, "ann", "#")
        publisher = await login(broker, "pub")
        await publisher.publish("a")
        assert await received(ann) == []
        await publisher.publish("a")
        await publish_together(publisher, MIXED)
        assert await received(ann) == ["a"] + ["a", "b"] * 10
        assert asked == ["a", "a", "secret", "b"]
        if broker.config.capacity.fast_lane:  # `make test-readable` turns it off
            assert broker._mqtt_server._context.fast_lane.__self__.enabled


@run_async
async def test_program_is_exempt_but_a_client_with_its_name_is_not(tmp_path):
    async with serving(tmp_path, "") as broker:
        local = broker.subscribe("t")
        peer = await login(broker, None, "t", client_id=local.client_id)
        await broker.publish("t", "x")
        assert (await anext(aiter(local))).payload == b"x"
        assert await received(peer) == []


@run_async
async def test_full_queue_of_a_refused_subscriber_does_not_stop_publishers(tmp_path):
    limits = ("limits.queue_full=refuse", "limits.maximum_queued_messages=1")
    async with serving(tmp_path, NO_SECRET, *limits) as broker:
        await leave(broker, await login(broker, "ann", "#", **KEEP), "ann")
        assert await publish_together(await login(broker, "pub"), ["a", "secret", "a"]) == [0, 0, 0x97]


@pytest.mark.parametrize("topics", [["t"] * 12, list("abcdefghijkl")])
@run_async
async def test_group_shares_evenly_among_permitted_members(tmp_path, topics):
    async with serving(tmp_path, ALL) as broker:
        members = [await login(broker, name, "$share/g/#") for name in ("ann", "eve", "bob")]
        await publish_together(await login(broker, "pub"), topics)
        assert [len(await received(member)) for member in members] == [6, 0, 6]


@run_async
async def test_revoked_shared_messages_move_to_a_permitted_member(tmp_path):
    async with serving(tmp_path, ALL) as broker:
        ann = await login(broker, "ann", "$share/g/#", **ONE_AT_A_TIME)
        await publish_together(await login(broker, "pub"), MIXED)
        eve, bob = [await login(broker, name, "$share/g/#") for name in ("eve", "bob")]
        await change_rules(broker, tmp_path, NO_SECRET)
        assert [await received(peer) for peer in (ann, eve, bob)] == [["a", "b"] * 10, [], ["secret"] * 10]


@run_async
async def test_subscribe_request_has_the_plain_filter_and_share_name(tmp_path):
    seen = []

    def on_subscribe(client, request):
        seen.append((request.share_name, request.plain_filter))
        return request

    async with serving(tmp_path, None, hooks=[hook(on_subscribe=on_subscribe)]) as broker:
        await login(broker, "ann", "$share/g/secret/#", "$share/g//a", "$shared/g/a")
    assert seen == [("g", "secret/#"), ("g", "/a"), ("", "$shared/g/a")]


@pytest.mark.parametrize("event", ["can_read", "user_may_receive"])
@pytest.mark.parametrize("offline", [False, True])
@pytest.mark.parametrize("client_id", [None, "ann"])
@run_async
async def test_ask_again_checks_queued_messages(tmp_path, event, offline, client_id):
    refused = set()
    drops = []
    rules = hook(
        **{event: lambda *args: args[-1] not in refused}, on_dropped=lambda *args: drops.append(args[2])
    )
    async with serving(tmp_path, None, hooks=[rules]) as broker:
        ann = await login(broker, "ann", "#", **(KEEP if offline else ONE_AT_A_TIME))
        if offline:
            await leave(broker, ann, "ann")
        await publish_together(await login(broker, "pub"), MIXED)
        refused.add("secret")
        broker.ask_again(client_id)
        if offline:
            ann = await login(broker, "ann", **KEEP)
        assert await received(ann) == ["a", "b"] * 10
        assert drops == ["not_authorized"] * 10
        assert message_bytes(broker) == 0


@pytest.mark.parametrize("qos", [1, 2])
@run_async
async def test_revoked_message_is_not_resent(tmp_path, qos):
    async with serving(tmp_path, ALL) as broker:
        ann = await login(broker, "ann", "#", qos=qos, **KEEP)
        await (await login(broker, "pub")).publish("secret", qos=qos)
        sent = await ann.expect(Publish)
        await change_rules(broker, tmp_path, NO_SECRET)
        await leave(broker, ann, "ann")
        ann = await login(broker, "ann", **KEEP)
        if qos == 2:
            assert (await ann.expect(Pubrel)).packet_id == sent.packet_id
            ann.send(Pubcomp(sent.packet_id))
        assert await received(ann) == []
        assert message_bytes(broker) == 0


@run_async
async def test_offline_session_survives_a_mistake_that_is_corrected(tmp_path):
    async with serving(tmp_path, ALL) as broker:
        await leave(broker, await login(broker, "ann", "#", **KEEP), "ann")
        await publish_together(await login(broker, "pub"), MIXED)
        await change_rules(broker, tmp_path, "")
        await change_rules(broker, tmp_path, ALL)
        assert await received(await login(broker, "ann", **KEEP)) == MIXED


@run_async
async def test_restored_session_keeps_its_user_and_follows_the_new_rules(tmp_path):
    async with serving(tmp_path, ALL, store=True) as broker:
        await leave(broker, await login(broker, "ann", "#", client_id="c", **KEEP), "c")
        await publish_together(await login(broker, "pub"), MIXED)
    async with serving(tmp_path, NO_SECRET, store=True) as broker:
        await publish_together(await login(broker, "pub"), ["secret", "later"])
        ann = await login(broker, "ann", client_id="c", **KEEP)
        packets = [await ann.expect(Publish) for _ in range(21)]
        assert [packet.topic_name for packet in packets] == ["a", "b"] * 10 + ["later"]
        ann.send(*(Puback(packet.packet_id) for packet in packets))
        await ann.expect_nothing()
    async with serving(tmp_path, ALL, store=True) as broker:
        assert message_bytes(broker) == 0


@run_async
async def test_session_resumed_by_another_user_has_that_users_permissions(tmp_path):
    async with serving(tmp_path, NO_SECRET) as broker:
        publisher = await login(broker, "pub")
        await leave(broker, await login(broker, "bob", "#", client_id="c", **KEEP), "c")
        await publish_together(publisher, MIXED)
        ann = await login(broker, "ann", client_id="c", **KEEP)
        await publish_together(publisher, MIXED)
        assert await received(ann) == ["a", "b"] * 20


@run_async
async def test_reauthentication_as_another_user_changes_permissions(tmp_path):
    def on_auth(client, method, data):
        client.user_name = "ann" if client.authenticated else "bob"
        return AuthStep(done=True)

    method = {"authentication_method": "m"}
    async with serving(
        tmp_path, NO_SECRET, "protocol.re_authentication=any", hooks=[hook(on_auth=on_auth)]
    ) as broker:
        peer = await login(broker, "bob", "#", properties=method)
        peer.send(*[Publish("secret")] * 3)
        assert await received(peer) == ["secret"] * 3
        peer.send(Auth(0x19, method))
        await peer.expect(Auth)
        await broker.publish("secret")
        assert await peer.publish("secret", qos=1) == 0x87
        assert await received(peer) == []


@run_async
async def test_cached_route_does_not_pass_on_a_write_permission(tmp_path):
    refused = {("ann", "secret")}
    rules = hook(may_publish=lambda client, topic_name: (client.user_name, topic_name) not in refused)
    async with serving(tmp_path, None, hooks=[rules]) as broker:
        watcher = await login(broker, "watcher", "#")
        ann, bob = [await login(broker, name) for name in ("ann", "bob")]
        for peer, expected in ((bob, MIXED), (ann, ["a", "b"] * 10)):
            peer.send(*map(Publish, MIXED))
            assert await received(watcher) == expected
        refused.add(("bob", "secret"))
        broker.ask_again("bob")
        bob.send(*map(Publish, MIXED))
        assert await received(watcher) == ["a", "b"] * 10


@run_async
async def test_revocation_applies_to_the_rest_of_a_large_fan_out(tmp_path):
    """Very many offline sessions get a message in steps, long after its recipients were chosen."""
    names = [f"c{number}" for number in range(MAX_OFFLINE_AT_ONCE + 1)]
    allowed = set(names)
    unserved = set(names)
    revoked = []

    def revoke_one():
        revoked.append(unserved.pop())
        allowed.difference_update(revoked)
        broker.ask_again()

    def on_publish_deliver(client_id, message):
        if len(unserved) == len(names):
            asyncio.get_running_loop().call_soon(revoke_one)
        unserved.discard(client_id)
        return message

    rules = hook(
        user_may_receive=lambda user_name, client_id, topic_name: client_id in allowed,
        on_publish_deliver=on_publish_deliver,
    )
    async with serving(tmp_path, None, hooks=[rules]) as broker:
        for name in names:
            await leave(broker, await login(broker, name, "secret", **KEEP), name)
        publisher = await login(broker, "pub")
        assert await publisher.publish("secret", qos=1) == 0
        assert await received(await login(broker, revoked[0], **KEEP)) == []
        assert {each.client_id for each in await broker.list_sessions() if each.queued} == allowed

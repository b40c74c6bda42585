"""Redis keeps nothing of a pub/sub channel, so clients must hear when the broker may have missed any."""

import asyncio
import time

import pytest

from broker import Acl, Queues, Unavailable
from broker.config import Streams
from tests.auth.support import problems
from tests.cable.npm_clients import subscriber
from tests.cable.redis_server import KEY
from tests.cable.redis_server import redis as redis
from tests.cable.support import Proxy, after, pubsub, serve, summary
from tests.support.made import hook
from tests.support.peer import Clock, run_async
from tests.support.waiting import until
from tests.system.outages.hooks import Database

REJECTED = "reject_history"
CONFIRMED = "confirm_history"


async def ask(server, history):
    client = await server.connect()
    assert await client.subscribe(history=history)
    frames = [await client.receive()]
    while "type" not in frames[-1]:
        frames.append(await client.receive())
    return summary(frames)


def address_of(proxy):
    return proxy.url.replace("ws:", "redis:").removesuffix("/cable")


@pytest.mark.parametrize("has_position", [True, False])
@pytest.mark.parametrize("adapter", ["redis", "redisx"])
@run_async
async def test_npm_client_learns_what_a_restart_has_lost(redis, tmp_path, adapter, has_position):
    send = redis.publish if adapter == "redis" else redis.broadcast
    settings = {"redis_url": redis.url, "store": tmp_path / "db"}
    async with Proxy(None) as proxy:
        first = serve(**settings)
        proxy.target = (await first.__aenter__()).port
        async with subscriber("extended", proxy.url) as client:
            events = client.events
            await until(lambda: events["history_received"] or events["history_not_found"])
            if has_position:
                send(1)
                await client.wait("message")
            proxy.cut(None)
            await first.__aexit__(None, None, None)
            events.clear()
            send(2, 3, 4, 5, 6)
            async with serve(**settings) as server:
                await until(redis.is_empty, interval=0.02)
                proxy.target = server.port
                await until(lambda: events["history_received"] or events["history_not_found"])
                assert bool(events["history_not_found"]) == (adapter == "redis")
                send(7)
                expected = [7] if adapter == "redis" else [2, 3, 4, 5, 6, 7]
                assert await client.wait("message", len(expected)) == expected


@run_async
async def test_history_is_rejected_only_across_the_break(redis):
    async with Proxy(int(redis.port)) as link, serve(redis_url=address_of(link)) as server:
        live = await server.subscriber()
        plain = await server.subscriber(protocol=None)
        redis.publish(1)
        before = await live.receive()
        redis.publish(2)
        assert await live.take(1) == [2]
        assert await ask(server, after(before)) == [2, CONFIRMED]

        link.cut(None)
        await until(lambda: not redis.subscribers(), interval=0.02)
        await until(lambda: any("pub/sub" in text for text in problems(server.broker)))
        redis.publish(3)
        assert await ask(server, after(before)) == [REJECTED]
        # A page that reloads on a rejection must not do that for as long as Redis is away.
        assert await ask(server, {"since": int(time.time()) + 1}) == [CONFIRMED]

        link.target = int(redis.port)
        assert await live.receive() == {"type": REJECTED, "identifier": pubsub()}
        redis.publish(4, 5)
        later = await live.receive()
        assert await ask(server, after(before)) == [REJECTED]
        assert await ask(server, after(later)) == [5, CONFIRMED]
        assert await ask(server, {"since": int(time.time()) + 1}) == [CONFIRMED]
        assert await ask(server, {"since": 1}) == [1, 2, 4, 5, CONFIRMED]
        assert await plain.take(4) == [1, 2, 4, 5]
        async with server.broker.streams.subscribe("s", start="oldest", epoch=before["epoch"]) as reader:
            assert (await anext(reader)).message.payload == b"1"


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ("", REJECTED),
        ("redisx", CONFIRMED),
        ("redisx redis", REJECTED),
        ("redis redisx", REJECTED),
        ("redis day", REJECTED),
        ("redis day redisx", CONFIRMED),
        ("redis day redis redisx", REJECTED),
    ],
)
@run_async
async def test_restart_is_trusted_only_if_the_application_uses_redisx_alone(redis, tmp_path, steps, expected):
    clock = Clock()
    settings = {"redis_url": redis.url, "store": tmp_path / "db", "clock": clock}
    async with serve(**settings) as server:
        for step in steps.split():
            if step == "day":
                clock.now += 26 * 3600
                continue
            client = await server.subscriber()
            (redis.publish if step == "redis" else redis.broadcast)(0)
            await client.receive()
        client = await server.subscriber()
        await server.broadcast("s", 1)
        last = await client.receive()
    clock.now += 1
    async with serve(**settings) as server:
        assert await ask(server, after(last)) == [expected]


@pytest.mark.parametrize("cause", ["limit", "outage", "verdict"])
@run_async
async def test_broadcast_that_cannot_be_taken_is_a_gap_in_its_own_stream(redis, caplog, cause):
    clock = Clock()  # a message and its gap can be in one millisecond
    database = Database(["on_taken"])
    hooks = [*database.make_hooks(), hook(on_publish=lambda client, message: message.payload != b"0")]
    queues = Queues(rules=("s=q",), maximum_messages=1, overflow="reject")
    async with serve(*hooks, redis_url=redis.url, sections={"queues": queues}, clock=clock) as server:
        clock.now += 1
        client = await server.subscriber()
        other = await server.subscriber(pubsub("t"))
        redis.publish(1)
        last = await client.receive()
        if cause == "outage":
            database.error = Unavailable
        redis.publish(0 if cause == "verdict" else 2)
        await until(lambda: "dropped a broadcast" in caplog.text)
        database.error = None
        redis.call("PUBLISH", KEY, '{"stream": "t", "data": "3"}')
        assert await other.take(1) == [3]
        assert summary(await client.drain()) == ([] if cause == "verdict" else [REJECTED])
        assert await ask(server, after(last)) == [CONFIRMED if cause == "verdict" else REJECTED]
    caplog.clear()  # the outage's traceback is expected


@run_async
async def test_entries_stay_in_redis_while_the_acl_refuses_them(redis, tmp_path):
    acl = tmp_path / "acl"
    acl.write_text("topic read #\nuser $broadcast\ntopic write t\n")
    async with serve(redis_url=redis.url, sections={"acl": Acl(file=acl)}) as server:
        client = await server.subscriber()
        other = await server.subscriber(pubsub("t"))
        for number in range(1, 21):
            redis.broadcast(number)
        redis.call("XADD", KEY, "*", "payload", '{"stream": "t", "data": "0"}')
        assert await other.take(1) == [0]
        await until(lambda: redis.call("XLEN", KEY) in ("0", "20"), interval=0.02)
        assert redis.call("XLEN", KEY) == "20"
        assert [text for text in problems(server.broker) if "wait in Redis" in text and "'s'" in text]

        acl.write_text("topic read #\nuser $broadcast\ntopic write #\n")
        await server.broker.reload()
        redis.broadcast(21)
        assert await client.take(21) == list(range(1, 22))
        await until(redis.is_empty, interval=0.02)
        await until(lambda: not [text for text in problems(server.broker) if "wait in Redis" in text])


@run_async
async def test_refused_entries_hold_up_no_new_one(redis, monkeypatch):
    monkeypatch.setattr("broker.cable.redis_consumer.CLAIM_IDLE_MS", 0)
    script = """for i = 1, 1000 do
        redis.call('XADD', KEYS[1], '*', 'payload', '{"stream":"' .. i .. '","data":"0"}') end"""
    asked = []
    sent_at = []

    def may_publish(client, topic_name):
        if topic_name == "1" and "1000" in asked and not sent_at:  # another round of retries begins
            sent_at.append(len(asked))
            redis.broadcast(1)
        asked.append(topic_name)
        return topic_name == "s"

    async with serve(hook(may_publish=may_publish), redis_url=redis.url) as server:
        client = await server.subscriber()
        await asyncio.to_thread(redis.call, "EVAL", script, "1", KEY)
        assert await client.take(1) == [1]
        assert asked.index("s") - sent_at[0] < 500
        assert int(redis.call("XLEN", KEY)) >= 1000


@run_async
async def test_position_after_the_gap_counts_although_its_message_is_gone(redis):
    clock = Clock()
    async with serve(
        redis_url=redis.url, sections={"streams": Streams(maximum_messages=1)}, clock=clock
    ) as server:
        client = await server.subscriber()
        clock.now += 1
        redis.publish(1)
        last = await client.receive()
        redis.publish(2)
        assert await client.take(1) == [2]
        await server.broker.sweep()
        assert await ask(server, after(last, offset=0)) == [REJECTED]
        assert await ask(server, after(last)) == [2, CONFIRMED]


@run_async
async def test_too_many_gaps_become_one_in_all_streams(redis, monkeypatch):
    monkeypatch.setattr("broker.cable.gaps.MAX_GAPS", 1)
    queues = Queues(rules=("s=q",), maximum_messages=1, overflow="reject")
    async with serve(redis_url=redis.url, sections={"queues": queues}) as server:
        other = await server.subscriber(pubsub("t"))
        redis.publish(1)
        redis.publish(2)
        assert await other.take(1) == [REJECTED]


@run_async
async def test_clients_are_told_once_a_trusted_break_turns_out_to_be_a_gap(redis, tmp_path):
    settings = {"redis_url": redis.url, "store": tmp_path / "db"}
    async with serve(**settings) as server:
        client = await server.subscriber()
        redis.broadcast(1)
        last = await client.receive()
    redis.publish(2)
    async with serve(**settings) as server:
        client = await server.connect()
        assert await client.subscribe(history=after(last))
        redis.publish(3)
        assert await client.take(3) == [CONFIRMED, REJECTED, 3]

"""Behaviour that is the same on every back end."""

import asyncio
import contextlib
import json
import uuid
from datetime import datetime

import pytest

from broker import Config, Store
from broker.broadcast import BroadcastQueue, NodeStatus, QueueStatus, ReceiverActive
from tests.broadcast.receivers import following, receive
from tests.support.peer import memory_broker, run_async


@pytest.fixture(params=["memory", "sqlite", "consul"])
def opened(request, tmp_path):
    """A context manager that gives an empty queue."""
    if request.param == "consul":
        return BroadcastQueue.consul(request.getfixturevalue("consul").url, timeout=60)

    @contextlib.asynccontextmanager
    async def embedded():
        path = str(tmp_path / "broker.db") if request.param == "sqlite" else ":memory:"
        async with memory_broker(Config(store=Store(path=path))) as broker:
            yield broker.broadcast

    return embedded()


@run_async
async def test_every_node_receives_everything_in_order_and_resumes(opened):
    messages = [b"", b"\xff\0", *(b"%d" % number for number in range(10))]
    expected = list(enumerate(messages, 1))
    async with opened as queue:
        assert await queue.status() == QueueStatus(0, 1, {})
        assert await queue.publish_many(messages) == list(range(1, 13))
        assert await receive(queue, 12, "a") == expected
        assert await receive(queue, 8, "b") == expected[:8]
        nodes = {"a": NodeStatus(12, 0, False), "b": NodeStatus(8, 4, False)}
        assert await queue.status() == QueueStatus(12, 1, nodes)
        assert await receive(queue, 4, "b") == expected[8:]


@run_async
async def test_values_are_wrapped(opened):
    async with opened as queue:
        await queue.publish({"state": "défaut"}, message_type='H"A')
        [(_, data)] = await receive(queue, 1)
    message = json.loads(data)
    assert uuid.UUID(message.pop("id")).version == 4
    assert datetime.fromisoformat(message.pop("timestamp")).tzinfo
    assert message == {"message_type": 'H"A', "payload": {"state": "défaut"}}


@run_async
async def test_concurrent_publishers(opened):
    async def publish(name):
        return [(await queue.publish(data), data) for data in (b"%d-%d" % (name, n) for n in range(25))]

    async with opened as queue:
        received, *published = await asyncio.gather(receive(queue, 200), *map(publish, range(8)))
    assert received == sorted(message for messages in published for message in messages)
    assert [number for number, _ in received] == list(range(1, 201))


@pytest.mark.parametrize(
    ("on_error", "failures", "expected_calls", "mark", "skipped"),
    [
        ("skip", 1, [1, 2, 3], 3, 1),
        ("retry", 1, [1, 2, 2, 3], 3, 0),
        ("retry", 9, [1, 2, 2, 3], 3, 1),
        ("stop", 1, [1, 2], 1, 0),
    ],
)
@run_async
async def test_handler_errors(opened, caplog, on_error, failures, expected_calls, mark, skipped):
    calls = []

    async def handler(number, data):
        calls.append(number)
        if number == 2 and calls.count(2) <= failures:
            raise LookupError

    async with opened as queue:
        await queue.publish_many([1, 2, 3])
        with pytest.raises(LookupError) if on_error == "stop" else contextlib.nullcontext():
            await queue.follow("a", handler, count=3, on_error=on_error, maximum_attempts=2)
        assert calls == expected_calls
        assert (await queue.status()).nodes == {"a": NodeStatus(mark, 3 - mark, False)}
        assert queue.skipped == caplog.text.count("skipped message 2") == skipped


@run_async
async def test_message_is_retried_until_its_handler_works(opened, monkeypatch, caplog):
    monkeypatch.setattr("broker.broadcast.retry.MAX_DELAY_SECONDS", 0.1)
    outage = [ConnectionError("the cache is down")] * 7
    applied = []

    def handler(number, data):
        if outage:
            raise outage.pop()
        applied.append(number)

    async with opened as queue:
        await queue.publish_many([1, 2, 3])
        await queue.follow("a", handler, count=3)
    assert applied == [1, 2, 3]
    assert caplog.text.count("failed on message 1") == 1 and "the cache is down" in caplog.text


@pytest.mark.parametrize(("finishes", "next_number"), [(True, 2), (False, 1)])
@run_async
async def test_cancellation_repeats_only_an_unfinished_message(opened, finishes, next_number):
    async def handler(number, data):
        task.cancel()
        if not finishes:
            await asyncio.Future()

    async with opened as queue:
        await queue.publish_many([b"x", b"x"])
        task = asyncio.create_task(queue.follow("a", handler))
        with pytest.raises(asyncio.CancelledError):
            await task
        assert await receive(queue, 1) == [(next_number, b"x")]


@run_async
async def test_second_receiver_is_refused_or_waits(opened):
    async with opened as queue:
        async with following(queue) as next_message:
            await queue.publish(b"x")
            assert await next_message() == (1, b"x")
            standby = asyncio.create_task(receive(queue, 1, wait=60))
            with pytest.raises(ReceiverActive, match="'a'"):
                await receive(queue, 1)
            with pytest.raises(ReceiverActive):
                await queue.forget("a")
            assert (await queue.status()).nodes["a"].active
            await queue.publish(b"y")
            assert await next_message() == (2, b"y")
        await queue.publish(b"z")
        assert await standby == [(3, b"z")]


@pytest.mark.parametrize("earlier", [0, 2])
@run_async
async def test_start_newest_applies_only_without_a_mark(opened, earlier):
    async with opened as queue:
        await queue.publish_many([b"old"] * earlier)
        await receive(queue, 0, start="newest")
        await queue.publish(b"new")
        assert await receive(queue, 1, start="newest") == [(earlier + 1, b"new")]


@run_async
async def test_trim_with_a_lagging_node(opened):
    gaps = []
    async with opened as queue:
        assert await queue.trim() == 0
        await queue.publish_many([b"x"] * 100)
        await receive(queue, 0, "current", start="newest")
        await receive(queue, 3, "slow")
        assert await queue.trim() == 0
        assert await queue.trim(keep=5) == 3
        assert await queue.trim(keep=5, maximum_messages=20) == 77
        assert (await queue.status()).nodes["slow"] == NodeStatus(3, 20, False)
        assert await receive(queue, 2, "slow", on_gap=lambda *gap: gaps.append(gap)) == [
            (81, b"x"),
            (82, b"x"),
        ]
        assert gaps == [(4, 80)]
        assert await queue.forget("slow")
        assert not await queue.forget("slow")
        assert await queue.trim(keep=5) == 15
        assert await queue.trim(keep=0) == 4
        assert await receive(queue, 1, "slow", on_gap=lambda *gap: gaps.append(gap)) == [(100, b"x")]
        assert gaps[1:] == [(1, 99)]
        assert await queue.publish(b"x") == 101


@run_async
async def test_trim_overtakes_a_running_receiver(opened):
    events = []

    async def handler(number, data):
        events.append(number)
        await queue.trim(maximum_messages=2)

    async with opened as queue:
        await queue.publish_many(range(6))
        await queue.follow("a", handler, count=3, on_gap=lambda *gap: events.append(gap))
    assert events == [1, (2, 4), 5, 6]


@run_async
async def test_bad_arguments_change_nothing(opened):
    async with opened as queue:
        for call, cause in [
            (lambda: queue.publish_many([1, float("nan")]), "JSON"),
            (lambda: queue.publish({1}), "JSON"),
            (lambda: queue.publish_many("text"), "must be a list"),
            (lambda: queue.follow("a", None), "callable"),
            (lambda: queue.follow("a", print, start="latest"), "start"),
            (lambda: queue.follow("a", print, on_error="ignore"), "on_error"),
            (lambda: queue.follow("a", print, maximum_attempts=0), "maximum_attempts"),
            (lambda: queue.follow("a", print, count=-1), "count"),
            (lambda: queue.trim(keep=-1), "keep"),
            (lambda: queue.trim(maximum_messages=0), "maximum_messages"),
        ]:
            with pytest.raises((TypeError, ValueError), match=cause):
                await call()
        assert await queue.status() == QueueStatus(0, 1, {})

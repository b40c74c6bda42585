"""A follower sets a bad message aside, and an operator sees and ends its waits."""

import asyncio
import contextlib
import re

import pytest

from broker import BroadcastConfig, Broker, Config, Http, Queues, Reject
from broker.broadcast import BroadcastQueue, NodeStatus
from broker.cli.main import main
from tests.app.support import problems
from tests.support.peer import run_async
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def short_delays(monkeypatch):
    monkeypatch.setattr("broker.broadcast.retry.MAX_DELAY_SECONDS", 0.01)
    monkeypatch.setattr("broker.broadcast.retry.FIRST_DELAY_SECONDS", 0.01)
    monkeypatch.setattr("broker.broadcast.failures.LOOK_AHEAD_SECONDS", 0.05)
    monkeypatch.setattr("broker.broadcast.service.HOLDUP_SECONDS", 0)


def make_broker(**settings):
    return Broker(Config(http=Http(listen="127.0.0.1:0"), **settings), listen="memory:")


async def ctl(broker, command):
    return await asyncio.to_thread(main, ["ctl", "--url", broker.http_address, *command.split()])


class Follower:
    """Raises `errors[data]`, or hangs if that is None."""

    def __init__(self, **errors):
        self.errors = errors
        self.handled = []
        self.gaps = []

    async def handle(self, number, data):
        if (name := data.decode()) in self.errors:
            raise self.errors[name] or await asyncio.Future()
        self.handled.append(name)

    @contextlib.asynccontextmanager
    async def run(self, queue, node="a", **options):
        on_gap = lambda *gap: self.gaps.append(gap)  # noqa: E731
        task = asyncio.create_task(queue.follow(node, self.handle, on_gap=on_gap, **options))
        try:
            yield
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task


async def dead_letters(broker):
    return [(each.consumer, each.message.text, each.error) for each in await broker.queues.dead_letters("bq")]


@pytest.mark.parametrize("error", [KeyError("payload"), Reject("payload")], ids=repr)
@run_async
async def test_bad_message_is_a_dead_letter_of_one_node_until_it_is_retried(error):
    broken = Follower(odd=error)
    healthy = Follower()
    async with make_broker() as broker, broken.run(broker.broadcast), healthy.run(broker.broadcast, "b"):
        await broker.broadcast.publish_many([b"odd", b"x", b"y"])
        await until(lambda: broken.handled == ["x", "y"])
        [(node, text, description)] = await dead_letters(broker)
        assert (node, text) == ("a", "odd") and type(error).__name__ in description
        assert "the broadcast queue has 1 dead letter" in problems(broker)
        broken.errors.clear()
        assert await ctl(broker, "dead bq --retry all") == 0
        await broker.broadcast.publish(b"z")
        await until(lambda: "z" in broken.handled and "z" in healthy.handled)
        assert (broken.handled, healthy.handled) == (["x", "y", "odd", "z"], ["odd", "x", "y", "z"])
        assert broken.gaps == healthy.gaps == []
        assert problems(broker) == ""


@run_async
async def test_follower_does_not_look_at_expired_messages_or_those_of_another_node():
    other = Follower(theirs=Reject())
    follower = Follower(odd=KeyError())
    async with make_broker() as broker:
        await broker.broadcast.publish(b"theirs")
        async with other.run(broker.broadcast, "b"):
            await until(lambda: "dead letter" in problems(broker))
        await broker.broadcast.publish(b"odd")
        await broker.queues.retry_dead_letters("bq")
        await broker.queues.publish("p", "bq", b"expired", properties={"message_expiry_interval": 1})
        await asyncio.sleep(1.1)
        await broker.broadcast.publish(b"x")
        async with follower.run(broker.broadcast):
            await until(lambda: "x" in follower.handled and follower.gaps)
        assert follower.handled == ["theirs", "x"]


@pytest.mark.parametrize("error", [ConnectionError("down"), RuntimeError("down"), None], ids=repr)
@pytest.mark.parametrize("options", [{}, {"maximum_attempts": 10**6}], ids=str)
@run_async
async def test_command_in_the_problem_list_ends_the_wait(monkeypatch, error, options):
    if error is None:
        monkeypatch.setattr("broker.broadcast.service.HANGING_SECONDS", 0)
        monkeypatch.setattr("broker.broadcast.receiver.HANGING_SECONDS", 0)
    follower = Follower(odd=error)
    async with make_broker() as broker, follower.run(broker.broadcast, **options):
        assert await ctl(broker, "dead bq --reject 1") == 1
        await broker.broadcast.publish_many([b"odd", b"x"])
        await until(lambda: "the node 'a' is stuck at message 1" in problems(broker))
        assert ("Error: down" if error else "busy") in problems(broker) and not follower.handled
        assert await ctl(broker, re.search("`pybroker ctl (.*)`", problems(broker))[1]) == 0
        await until(lambda: follower.handled == ["x"])
        assert [each[:2] for each in await dead_letters(broker)] == [("a", "odd")]


@run_async
async def test_reject_all_gives_up_what_fails_again_except_on_a_dependency():
    follower = Follower(odd=RuntimeError(), offline=ConnectionError())
    async with make_broker() as broker, follower.run(broker.broadcast):
        await broker.broadcast.publish_many([b"odd", b"odd", b"x", b"offline", b"y"])
        await until(lambda: "stuck" in problems(broker))
        assert await ctl(broker, "dead bq --reject all") == 0
        await until(lambda: "stuck at message 4" in problems(broker))
        assert (follower.handled, len(await dead_letters(broker))) == (["x"], 2)


@run_async
async def test_rejected_message_is_a_dead_letter_once_after_a_restart(tmp_path):
    follower = Follower(odd=Reject())
    for payload in (b"odd", b"x"):
        async with Broker(listen="memory:", store=tmp_path / "db") as broker:
            await broker.broadcast.publish(payload)
            await broker.broadcast.follow("a", follower.handle, count=1)
            assert len(await dead_letters(broker)) == 1
    assert follower.handled == ["x"]


@run_async
async def test_follower_on_consul_passes_only_a_rejected_message(consul):
    follower = Follower(rejected=Reject(), odd=KeyError())
    async with BroadcastQueue.consul(consul.url) as queue, follower.run(queue):
        await queue.publish_many([b"rejected", b"x", b"odd", b"y"])
        await until(lambda: follower.handled)
        await asyncio.sleep(0.3)
        assert follower.handled == ["x"]
        follower.errors.clear()
        await until(lambda: follower.handled == ["x", "odd", "y"])
        assert queue.skipped == 1


@pytest.mark.parametrize(
    ("settings", "kept"),
    [
        ({}, range(10_050, 10_051)),
        ({"broadcast": BroadcastConfig(maximum_messages=10_000)}, range(10_000, 10_001)),
        ({"queues": Queues(maximum_bytes=300_000)}, range(1500, 3000)),
    ],
)
@run_async
async def test_unread_messages_stay_up_to_the_limit_in_bytes_or_a_stated_count(settings, kept):
    follower = Follower(first=None)
    async with make_broker(**settings) as broker, follower.run(broker.broadcast):
        while "a" not in (await broker.broadcast.status()).nodes:
            await asyncio.sleep(0.01)
        await broker.broadcast.publish_many([b"first"] + [b"x" * 100] * 10_049)
        await broker.broadcast.trim()
        assert (await broker.broadcast.status()).nodes["a"].unread in kept


@run_async
async def test_consul_keeps_more_for_a_node_that_is_receiving(consul, monkeypatch):
    monkeypatch.setattr("broker.broadcast.consul.backend.MAX_MESSAGES", 5)
    follower = Follower(odd=None)
    async with BroadcastQueue.consul(consul.url) as queue:
        await queue.publish_many([b"x", b"odd"] + [b"x"] * 8)
        async with follower.run(queue):
            while (await queue.status()).nodes.get("a") != NodeStatus(1, 9, True):
                await asyncio.sleep(0.01)
            assert await queue.trim(keep=0) == 1
        assert await queue.trim(keep=0) == 4

"""A forward or a handler that works, but stays a minute behind, is a problem."""

import asyncio
import threading

import pytest

from broker import Broker, Config
from broker.config import from_table
from broker.queues.handlers import queues
from tests.auth.support import problems
from tests.forwards.support import forward
from tests.support.peer import Clock, run_async
from tests.support.waiting import until


def make_broker(clock, *forwards):
    return Broker(from_table(Config, {"forwards": list(forwards)}, "settings"), listen="memory:", clock=clock)


async def pass_time(broker, clock):
    clock.now += 10
    await broker.sweep()
    return "\n".join(problems(broker))


@pytest.mark.parametrize("kind", ["forward", "handler"])
@pytest.mark.parametrize(("backlog", "is_late"), [(3, False), (12, True)])
@run_async
async def test_lasting_delay_is_a_problem_until_it_ends(webhook, kind, backlog, is_late):
    """Every ten seconds, one message arrives and one is finished."""
    clock = Clock()
    turns = threading.Semaphore(0)
    calls = []

    def handle(payload):
        calls.append(payload)
        turns.acquire(timeout=60)

    webhook.answer = lambda request: handle(request) or 200
    broker = make_broker(clock, *[forward(webhook.url)] * (kind == "forward"))
    if kind == "handler":
        broker.on("plant/+/state")(handle)
    texts = []
    async with broker:
        for _ in range(backlog):
            await broker.publish("plant/press/state", "1", qos=1)
        for _ in range(30):
            await broker.publish("plant/press/state", "1", qos=1)
            turns.release()
            await until(lambda: len(calls) == len(texts) + 2)
            texts.append(await pass_time(broker, clock))
        turns.release(backlog)
        await until(lambda: len(calls) == 30 + backlog)
        assert not await pass_time(broker, clock)
    assert not any(texts[:6] if is_late else texts)
    for text in texts[9:] if is_late else ():
        assert "over a minute behind" in text and "concurrency" in text
        assert ("handler" in text) == (kind == "handler")


@run_async
async def test_retry_delayed_job_and_backlog_of_a_queue_are_not_late():
    clock = Clock()
    broker = make_broker(clock)
    handled = asyncio.Queue()

    @broker.on("plant/{machine}", attempts=100)
    async def handle(machine: str, payload: bytes):
        if machine == "press":
            raise RuntimeError("not yet")
        handled.put_nowait(payload)

    async with broker:
        await broker.queues.publish("p", "jobs", "delayed", delay=3600)
        for _ in range(50):
            await broker.queues.publish("p", "jobs", "waiting")
            await broker.publish("plant/press", "1", qos=1)
        for _ in range(12):
            await broker.publish("plant/lathe", "1", qos=1)
            await handled.get()
            assert "behind" not in await pass_time(broker, clock)


@run_async
async def test_sweep_grows_in_proportion_to_the_forwards(webhook, monkeypatch):
    lookups = []
    forward_name = queues.forward_name

    def count_lookup(log_name):
        lookups.append(log_name)
        return forward_name(log_name)

    clock = Clock()
    forwards = [forward(webhook.url, name=f"line{number}", topic=f"line/{number}") for number in range(40)]
    async with make_broker(clock, *forwards) as broker:
        monkeypatch.setattr(queues, "forward_name", count_lookup)
        await pass_time(broker, clock)
        assert len(lookups) <= 10 * len(forwards)

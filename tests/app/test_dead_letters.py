"""The dead letters of a handler stay visible, and are addressed by its name."""

import asyncio
import os
import subprocess
import sys

import pytest

from broker import Broker, Config, Conflict, Http, NotFound, Reject
from broker.queues.storage.handler_cursor import HandlerCursor
from tests.app.support import embedded_prefix, problems
from tests.support.peer import run_async
from tests.support.waiting import until

TOKEN = "a-token-for-this-test"


async def make_dead_letters(store, seen):
    """Return a stopped broker whose handler has rejected three messages on two filters, and now works."""
    broker = Broker(Config(http=Http(listen="127.0.0.1:0", token=TOKEN)), listen=[], store=store)

    @broker.on("a/#")
    @broker.on("b/#")
    async def save(number: int):
        seen.append(number)
        if len(seen) <= 3:
            raise Reject(f"no device {number}")

    async with broker:
        for number, topic in enumerate("aab"):
            await broker.publish(topic, number, qos=1)
        await until(lambda: len(seen) == 3)
    return broker


@run_async
async def test_dead_letters_are_a_problem_across_restarts_until_they_are_retried(tmp_path, caplog):
    seen = []
    broker = await make_dead_letters(tmp_path / "db", seen)
    caplog.clear()
    async with broker:
        text = (
            f"handler save has 2 dead letters from the queue {embedded_prefix(broker)}/save/a/**; "
            "the latest error is Reject: no device 1"
        )
        assert text in caplog.text and text in problems(broker)
        letters = await broker.queues.dead_letters("save")
        assert [each.message.text for each in letters] == ["0", "1", "2"]
        for letter in letters:
            assert await broker.queues.dead_letters("save", start=letter.offset, limit=1) == [letter]
        with pytest.raises(NotFound, match="the handlers are 'save'"):
            await broker.queues.retry_dead_letters(handler="safe")
        assert await broker.queues.retry_dead_letters("unused-queue") == 0
        assert await broker.queues.dead_letters("unused-queue") == []
        with pytest.raises(Conflict, match="several queues"):
            await broker.queues.retry_dead_letters("save", index=1)
        assert await broker.queues.retry_dead_letters(handler="save") == 3
        await until(lambda: len(seen) == 6)
        assert problems(broker) == ""


@run_async
async def test_operator_deletes_dead_letters_by_the_name_of_the_handler(tmp_path):
    def ctl(*arguments):
        command = [sys.executable, "-m", "broker", "ctl", "--url", broker.http_address, "dead", *arguments]
        environ = os.environ | {"PYBROKER_HTTP_TOKEN": TOKEN}
        return asyncio.to_thread(subprocess.run, command, env=environ, capture_output=True, text=True)

    async with await make_dead_letters(tmp_path / "db", []) as broker:
        assert "no queue or handler 'safe'" in (await ctl("safe")).stderr
        assert "takes no --retry" in (await ctl("save", "--delete", "--limit", "1")).stderr
        queue = f"{embedded_prefix(broker)}/save/b/**"
        moved, warning = (await ctl(queue, "--retry", "all")).stdout.splitlines()
        assert moved == f"moved 1 dead letter back to {queue}"
        assert "newer messages of those topics may have been handled since" in warning
        assert (await ctl("save", "--delete")).stdout == "deleted 2 dead letters of save\n"
        assert problems(broker) == ""


@run_async
async def test_positions_select_dead_letters_in_each_queue_of_a_handler(tmp_path):
    async with await make_dead_letters(tmp_path / "db", []) as broker:
        queues = broker.queues
        _, second, third = await queues.dead_letters("save")
        with pytest.raises(ValueError, match="position"):
            await queues.delete_dead_letters("save", before="2")
        assert await queues.delete_dead_letters("save", before=f"{second.position},{third.position}") == 1
        assert await queues.delete_dead_letters("save", position=third.position) == 1
        assert await queues.dead_letters("save") == [second]
        assert await queues.retry_dead_letters("save", position=second.position) == 1


@run_async
async def test_handler_argument_spares_a_queue_of_the_same_name(tmp_path):
    async with await make_dead_letters(tmp_path / "db", []) as broker:
        queues = broker.queues
        await queues.publish("p", "save", "job")
        async with queues.subscribe("worker", "save") as session:
            await (await anext(session)).reject(requeue=False)
        assert await queues.delete_dead_letters(handler="save") == 3
        assert [each.message.text for each in await queues.dead_letters("save")] == ["job"]


@run_async
async def test_retry_does_not_scan_the_window_for_each_dead_letter(monkeypatch):
    broker = Broker(listen=[])
    calls = []
    scans = []

    @broker.on("orders/{number}")
    async def save(number: int):
        calls.append(number)
        if len(calls) <= 500:
            raise Reject("unknown order")

    async with broker:
        for number in range(500):
            await broker.publish(f"orders/{number}", qos=1)
        await until(lambda: "has 500 dead letters" in problems(broker))
        scan = HandlerCursor.ack_floor.fget
        monkeypatch.setattr(HandlerCursor, "ack_floor", property(lambda self: scans.append(1) or scan(self)))
        assert await broker.queues.retry_dead_letters(handler="save") == 500
        assert len(scans) < 100
    assert sorted(calls[500:]) == list(range(500))

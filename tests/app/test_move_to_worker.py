"""A handler moves from the broker's process to a worker."""

import pytest

from broker import Broker, Message, RemoteBroker, Unavailable
from tests.app.support import ANY_PORT
from tests.support.peer import run_async
from tests.support.waiting import until


@run_async
async def test_starting_the_worker_first_loses_no_message(tmp_path):
    embedded = {}
    remote = []

    def worker(broker):
        app = RemoteBroker(broker.addresses[0], service="billing")
        app.on("+", name="save")(lambda message: remote.append((message.topic, message.id)))
        return app

    old = Broker(listen=ANY_PORT, store=tmp_path / "db")

    @old.on("+")
    async def save(message: Message):
        embedded[message.topic] = message.id
        raise Unavailable

    async with old:
        await old.publish("backlog", qos=1)
        async with worker(old):
            await old.publish("both", qos=1)
            await until(lambda: remote and len(embedded) == 2)
    async with Broker(listen=ANY_PORT, store=tmp_path / "db") as new:
        await new.publish("before the worker returns", qos=1)
        async with worker(new):
            assert await new.queues.move_backlog("save", "billing.save") == 1
            await until(lambda: len(remote) == 3)
    assert sorted(topic for topic, _ in remote) == ["backlog", "before the worker returns", "both"]
    assert embedded.items() <= set(remote)


@pytest.mark.parametrize("has_backlog", [True, False])
@run_async
async def test_start_without_the_handler_says_that_nothing_is_kept(has_backlog, tmp_path, caplog):
    seen = []
    old = Broker(listen=[], store=tmp_path / "db")

    @old.on("t")
    async def save(text: str):
        seen.append(text)
        if has_backlog:
            raise Unavailable

    async with old:
        await old.publish("t", qos=1)
        await until(lambda: seen)
    for _ in range(2):
        async with Broker(listen=[], store=tmp_path / "db") as new:
            await new.sweep()
    reports = [text for text in caplog.messages if "new messages are no longer kept" in text]
    assert len(reports) == (2 if has_backlog else 1)
    assert "@app/save/t" in reports[0]

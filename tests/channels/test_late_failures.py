"""The npm client takes a documented failure for a success, so that client must time out before it."""

import asyncio
import json
import logging

import pytest

from tests.channels.support import serving
from tests.channels.test_client import JS
from tests.channels.test_client import node as node
from tests.support.made import hook
from tests.support.peer import run_async

FAILING = '{"targetId":"nobody","type":"open","id":7}'
FAILURE = {
    "type": "channel_open_failed",
    "replyTo": 7,
    "error": "Target connection not found",
    "targetId": "nobody",
}


@pytest.fixture
def short_delay(monkeypatch):
    monkeypatch.setattr("broker.channels.late_failures.DELAY_SECONDS", 0.05)


@run_async
async def test_npm_client_hears_of_every_failure(node, caplog):
    caplog.set_level(logging.INFO)
    acl = hook(may_publish=lambda client, topic_name: not topic_name.endswith("/forbidden"))
    async with serving(hooks=[acl]) as scene:
        script = JS / "channels_failures.mjs"
        process = await asyncio.create_subprocess_exec(
            node, script, scene.url, stdout=asyncio.subprocess.PIPE
        )
        outcome = json.loads((await process.communicate())[0])
    # On a busy machine, a call that has worked can time out too.
    assert set(outcome["succeeded"]) <= {"allowed list"}
    assert set(outcome["sent"]) <= set(outcome["arrived"])
    assert 0 < len(outcome["arrived"]) < 100
    assert "Recipient is too slow" in caplog.text
    assert "?failures=error" in caplog.text


@pytest.mark.parametrize(
    ("settings", "query", "request_text", "is_late"),
    [
        ((), "", FAILING, True),
        ((), "?failures=typed", FAILING, False),
        (("channels.failures=typed",), "", FAILING, False),
        ((), "", '{"type":"open","id":7,"targetId":"nobody"}', False),
        ((), "", '{"targetId":"nobody","id":7,"type":"open"}', False),
        ((), "", '{"targetId":"nobody","type":"open","id":7.0}', False),
    ],
)
@run_async
async def test_only_requests_of_its_shape_fail_late(short_delay, settings, query, request_text, is_late):
    async with serving(*settings) as scene:
        client = await scene.connect("a", query)
        client.send(request_text)
        client.send('{"role":"nobody","type":"list_by_role","id":8}')
        success = {"type": "connections", "replyTo": 8, "ids": []}
        replies = [await client.next(), await client.next()]
        assert sorted(replies, key=lambda each: each["replyTo"]) == [FAILURE, success]
        if is_late:
            began = asyncio.get_running_loop().time()
            client.send(request_text)
            assert await client.next() == FAILURE
            assert asyncio.get_running_loop().time() - began > 0.04
        else:
            assert replies == [FAILURE, success]


@run_async
async def test_flood_of_failures_is_answered_within_the_memory_limit(short_delay):
    async with serving("limits.maximum_outbound_bytes=100000") as scene:
        client = await scene.connect("a")
        budget = scene.broker._core.budget
        for number in range(100):
            client.send(f'{{"targetId":"{"x" * 20_000}","type":"open","id":{number}}}')
        for number in range(100):
            assert (await client.next())["replyTo"] == number
            assert budget.used < 400_000


@pytest.mark.parametrize("count", [1, 100])
@run_async
async def test_stop_does_not_wait_for_late_failures(monkeypatch, count):
    monkeypatch.setattr("broker.channels.late_failures.DELAY_SECONDS", 3600)
    async with serving("limits.maximum_outbound_bytes=2000") as scene:  # which checks the budget at the end
        client, other, channel = await scene.pair()
        client.send(FAILING)
        client.send(json.dumps({"type": "message", "channelId": channel}))
        for _ in range(count):
            client.send(FAILING)
        assert (await other.next())["type"] == "channel_message"

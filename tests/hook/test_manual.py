"""The examples in docs/python/hooks.md and the tables of events match the broker."""

import asyncio
import inspect
import re
import sqlite3
from contextlib import closing

from broker import HookBase
from broker.hook.base import EVENTS
from broker.packet.packets import Publish
from tests.project.manual import section
from tests.support.made import CONTRACT
from tests.support.peer import Clock, Peer, memory_broker, run_async


def test_table_lists_every_event_with_its_signature():
    page = (CONTRACT.parents[1] / "reference/hook-rules.md").read_text()
    rows = re.findall(r"^\| `(\w+)\((.*?)\)` \|.*\| (yes|no) \|", page, re.MULTILINE)
    assert {row[0] for row in rows} == {"init", "stop", *EVENTS}
    for event, parameters, is_async in rows:
        method = getattr(HookBase(), event)
        assert parameters == ", ".join(inspect.signature(method).parameters)
        assert (is_async == "yes") == inspect.iscoroutinefunction(method)


def test_guide_says_which_events_can_be_async():
    table = section(CONTRACT, "Choose an event").partition("\nEvery method")[2]
    rows = re.findall(r"^\|[^|]*\|([^|]*)\|([^|]*)\|$", table, re.MULTILINE)[2:]
    coroutines, plain = (set(re.findall(r"`(\w+)`", "".join(column))) for column in zip(*rows, strict=True))
    events = {"init", "stop", *EVENTS}
    assert coroutines == {event for event in events if inspect.iscoroutinefunction(getattr(HookBase, event))}
    assert plain == events - coroutines


@run_async
async def test_examples_work_together(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    hooks = []
    for block in re.findall(r"```python\n(.*?)```", CONTRACT.read_text(), re.DOTALL):
        names = {"__name__": "example"}
        exec(block, names)
        hooks.append(names[re.search(r"class (\w+)", block)[1]]())
    async with memory_broker(hooks=hooks, clock=Clock()) as broker:
        assert caplog.messages == []
        presence = aiter(broker.subscribe("presence/+"))
        for password in (None, b"", b"wrong"):
            assert (await Peer(broker).connect(user_name="ann", password=password)).reason_code == 0x87
        ann = Peer(broker)
        await ann.connect("c", user_name="ann", password=b"secret")
        assert (await ann.subscribe("ann/#", "#", "$share/ann/bob/t")).reason_codes == [0, 0x87, 0x87]
        assert await ann.publish("bob/t", qos=1) == 0x87
        await ann.publish("ann/t")
        assert (await ann.expect(Publish)).topic_name == "ann/t"
        await ann.subscribe("ann/cmd", qos=1)
        answer = asyncio.create_task(broker.request("ann/cmd", "state"))
        reply_topic = (request := await ann.expect(Publish)).properties["response_topic"]
        properties = {"correlation_data": request.properties["correlation_data"]}
        assert await ann.publish(reply_topic, b"on", qos=1, properties=properties) == 0
        assert (await answer).payload == b"on"
        assert (await ann.subscribe("$reply/#")).reason_codes == [0x87]
        ann.drop()
        for state in ("online", "offline"):
            assert (await anext(presence)).topic_name == f"presence/{state}"
    with closing(sqlite3.connect("visits.db")) as database:
        assert database.execute("SELECT client_id FROM visits").fetchall() == [("c",)]

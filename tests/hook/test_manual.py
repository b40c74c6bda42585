"""The examples and the table of events in docs/hooks.md match the broker."""

import inspect
import re

from broker import HookBase
from broker.hook.base import EVENTS
from broker.packet.packets import Publish
from tests.hook.made import CONTRACT
from tests.support.peer import Clock, Peer, memory_broker, run_async


def test_table_lists_every_event_with_its_signature():
    rows = re.findall(r"^\| `(\w+)\((.*?)\)` \|.*\| (yes|no) \|", CONTRACT.read_text(), re.MULTILINE)
    assert {row[0] for row in rows} == {"init", "stop", *EVENTS}
    for event, parameters, is_async in rows:
        method = getattr(HookBase(), event)
        assert parameters == ", ".join(inspect.signature(method).parameters)
        assert (is_async == "yes") == inspect.iscoroutinefunction(method)


@run_async
async def test_examples_work_together():
    hooks = []
    for block in re.findall(r"```python\n(.*?)```", CONTRACT.read_text(), re.DOTALL):
        names = {"__name__": "example"}
        exec(block, names)
        hooks.append(names[re.search(r"class (\w+)", block)[1]]())
    async with memory_broker(hooks=hooks, clock=Clock()) as broker:
        presence = aiter(broker.subscribe("presence/+"))
        for password in (None, b"", b"wrong"):
            assert (await Peer(broker).connect(user_name="ann", password=password)).reason_code == 0x87
        ann = Peer(broker)
        await ann.connect("c", user_name="ann", password=b"secret")
        assert (await ann.subscribe("ann/#", "#", "$share/ann/bob/t")).reason_codes == [0, 0x87, 0x87]
        assert await ann.publish("bob/t", qos=1) == 0x87
        await ann.publish("ann/t")
        assert (await ann.expect(Publish)).properties == {"message_expiry_interval": 3600}
        ann.drop()
        for state in ("online", "offline"):
            assert (await anext(presence)).topic_name == f"presence/{state}"

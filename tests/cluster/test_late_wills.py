"""A node repeats a retained status only if it has delivered it ahead of an older will."""

import asyncio
from types import SimpleNamespace

from broker.cluster.entries import DIRECT, KEEP, WILL
from broker.cluster.late_wills import LateWills
from tests.support.peer import run_async


@run_async
async def test_status_is_ahead_of_the_log_only_until_the_node_catches_up():
    def is_repeated_after_a_will(topic_name):
        late_wills.must_repeat(topic_name, WILL | KEEP | DIRECT)
        return late_wills.must_repeat(topic_name, KEEP)

    caught_up = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        late_wills = LateWills(SimpleNamespace(spawn=tasks.create_task), caught_up.wait)
        late_wills.note_live("before")
        late_wills.note_live("after")
        assert is_repeated_after_a_will("before")
        caught_up.set()
    assert not is_repeated_after_a_will("after")

"""Collect what a node receives."""

import asyncio
import contextlib

from tests.broadcast.servers import WAIT_SECONDS


async def receive(queue, count, node="a", **options):
    """Return the node's next *count* messages as (number, data)."""
    received = []
    async with asyncio.timeout(WAIT_SECONDS):
        await queue.follow(node, lambda *message: received.append(message), count=count, **options)
    return received


@contextlib.asynccontextmanager
async def following(queue, node="a", **options):
    """Run a receiver and give a function that awaits its next (number, data)."""
    received = asyncio.Queue()
    async with asyncio.timeout(WAIT_SECONDS), asyncio.TaskGroup() as group:
        task = group.create_task(queue.follow(node, lambda *message: received.put(message), **options))
        yield received.get
        task.cancel()
    assert received.empty()

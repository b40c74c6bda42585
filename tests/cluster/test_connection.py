"""A connection to NATS leaves nothing behind."""

import asyncio
from contextlib import suppress
from unittest import mock

import pytest

from tests.support.wire import turns


@pytest.mark.parametrize("error", [ConnectionResetError, asyncio.CancelledError])
def test_closing_with_unsent_bytes_leaves_no_task_or_socket(cluster, error):
    node = cluster.node()

    async def close():
        client = node.broker._core.cluster.nats._sockets.traffic
        tasks = [subscription._wait_for_msgs_task for subscription in client._subs.values()]
        writer = client._transport._io_writer
        await client.publish("subject", b"unsent")
        failing = mock.patch.object(client._transport, "drain", side_effect=error)
        with failing, suppress(asyncio.CancelledError):
            await client.close()
        await turns()
        assert tasks and all(task.done() for task in tasks)
        assert writer.is_closing()

    node.run(close())

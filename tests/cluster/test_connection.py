"""A connection to NATS leaves nothing behind."""

import asyncio
from contextlib import suppress
from unittest import mock

import pytest

from broker.cluster.connection import TidyClient
from tests.support.peer import run_async
from tests.support.wire import turns


@pytest.mark.parametrize("error", [ConnectionResetError, asyncio.CancelledError])
@run_async
async def test_closing_with_unsent_bytes_leaves_no_task(cluster, error):
    tasks = asyncio.all_tasks()
    client = TidyClient()
    await client.connect([cluster.server.url], allow_reconnect=False)
    await client.subscribe("subject", cb=mock.AsyncMock())
    await client.publish("subject", b"unsent")
    failing = mock.patch("nats.aio.transport.TcpTransport.drain", side_effect=error)
    with failing, suppress(asyncio.CancelledError):
        await client.close()
    await turns()
    assert asyncio.all_tasks() == tasks

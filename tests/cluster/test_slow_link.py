"""Large writes on a slow link to NATS."""

import asyncio

import pytest

from tests.support.nats import NatsProxy


class SlowUplink(NatsProxy):
    BYTES_PER_SECOND = 250_000
    sent = 0

    async def _pump(self, read, writer):
        async def read_slowly():
            data = await read()
            self.sent += len(data)
            await asyncio.sleep(len(data) / self.BYTES_PER_SECOND)
            return data

        is_uplink = writer.get_extra_info("peername")[1] == self._target
        await super()._pump(read_slowly if is_uplink else read, writer)


@pytest.mark.full
def test_write_that_takes_seconds_is_sent_once(cluster):
    proxy = SlowUplink(cluster.server)
    cluster.cleanup.callback(proxy.close)
    client = cluster.node(servers=proxy.url).connect()
    client.publish("t", bytes(900_000), 1, reason=0)
    client.publish("t", "behind any second copy", 1, reason=0)
    assert proxy.sent < 1_000_000

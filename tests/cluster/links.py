"""Proxies that stand for distant and for narrow links to NATS, and for the links between its servers."""

import asyncio
import contextlib
import time
from types import SimpleNamespace

from tests.support.nats import NatsProxy


class DistantLink(NatsProxy):
    """Adds *seconds* to each round trip, without limiting the rate."""

    def __init__(self, server, seconds):
        self.seconds = seconds
        super().__init__(server)

    async def _read_operation(self, reader):
        return await reader.read(1 << 16)

    async def _pump(self, read, writer):
        if writer.get_extra_info("peername")[1] != self._target:
            await super()._pump(read, writer)
            return
        chunks = asyncio.Queue()

        async def receive():
            with contextlib.suppress(OSError):
                while data := await read():
                    chunks.put_nowait((time.monotonic() + self.seconds, data))
            chunks.put_nowait((0, b""))

        async def read_late():
            due, data = await chunks.get()
            if due > time.monotonic():
                await asyncio.sleep(due - time.monotonic())
            return data

        await asyncio.gather(receive(), super()._pump(read_late, writer))


class NarrowDownlink(NatsProxy):
    """Lets all connections together receive *bytes_per_second*."""

    def __init__(self, server, bytes_per_second):
        self.bytes_per_second = bytes_per_second
        self.received = 0
        self._turn = asyncio.Lock()
        super().__init__(server)

    async def _read_operation(self, reader):
        data = await reader.read(1 << 14)
        self.received += len(data)
        async with self._turn:
            await asyncio.sleep(len(data) / self.bytes_per_second)
        return data


class Route(NatsProxy):
    """Carries the connections that one server makes to the route port of another."""

    def __init__(self, port):
        super().__init__(SimpleNamespace(port=port))

    async def _read_operation(self, reader):
        return await reader.read(1 << 16)

"""Serves a connection that other code owns, such as an ASGI server's WebSocket or a pair of streams.

The broker gets one end of a memory pipe, and two tasks copy between the other end and the client. Each waits
while its destination is full, so a slow client or a busy broker fills no buffer here.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from contextlib import suppress

from broker.runtime.futures import cancel_and_wait, start_task
from broker.transport.base import Accept, Peer
from broker.transport.memory import pipe

CONNECTION_BYTES = 16 * 1024  # the pipe and the tasks, without the owner's objects


class Relay(ABC):
    """One connection. A subclass reads from the client and writes to it."""

    def __init__(self, linger: float) -> None:
        self._linger = linger
        self._outer, self._inner = pipe(linger=linger)

    async def serve(self, peer: Peer, accept: Accept) -> None:
        """Pass the connection to *accept*, and return when either side has closed it."""
        self._inner.peer = peer
        self._inner.cost = CONNECTION_BYTES
        receiving = start_task(self._run_input())
        sending = start_task(self._run_output())
        try:
            accept(self._inner)
            await self._inner.wait_closed()
            await asyncio.wait([sending], timeout=self._linger)  # the client may have stopped reading
        finally:
            self._outer.close()
            await cancel_and_wait([receiving, sending])

    async def _copy_input(self) -> None:
        while (data := await self._read()) is not None:
            self._outer.write(data)
            if self._outer.pending():
                await self._outer.drain()

    async def _copy_output(self) -> None:
        while data := await self._take_output():
            await self._write(data)

    async def _take_output(self) -> bytes:
        with suppress(ConnectionResetError):  # the broker has aborted the connection
            return await self._outer.read()
        return b""

    @abstractmethod
    async def _read(self) -> bytes | None:
        """Return the client's next bytes, or None at their end."""

    @abstractmethod
    async def _write(self, data: bytes) -> None:
        """Send *data*, and wait until the client can take more."""

    @abstractmethod
    async def _run_input(self) -> None:
        """Run `_copy_input`, and handle its end."""

    @abstractmethod
    async def _run_output(self) -> None:
        """Run `_copy_output`, and handle its end."""

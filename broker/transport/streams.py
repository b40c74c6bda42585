"""MQTT over a pair of asyncio streams that the program has opened."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Protocol

from broker.runtime.threads import in_this_loop
from broker.transport.base import READ_BYTES, Peer, TransportOptions, host_of, host_port
from broker.transport.relay import Relay

LISTENER = "stream:"
LINGER_SECONDS = TransportOptions().linger


class StreamReader(Protocol):
    """The part of `asyncio.StreamReader` that the broker needs."""

    async def read(self, size: int, /) -> bytes: ...


class StreamWriter(Protocol):
    """The part of `asyncio.StreamWriter` that the broker needs."""

    def write(self, data: bytes, /) -> object: ...

    async def drain(self) -> object: ...

    def close(self) -> object: ...


def peer_of(writer: StreamWriter, address: str | tuple[Any, ...] | None) -> Peer:
    """Return the client of a stream. It is never local, because the stream may lead anywhere."""
    if address is None and hasattr(writer, "get_extra_info"):
        address = writer.get_extra_info("peername")
    return Peer(
        address=_format_address(address or "unknown"),
        transport="stream",
        listener=LISTENER,
        remote_reason="it came through handle_connection",
    )


def _format_address(address: object) -> str:
    """Return `ip:port`, or else a name without colons, because bans and limits split addresses there."""
    text = host_port(str(address[0]), address[1]) if isinstance(address, tuple) else str(address)
    for host, port in ((text.strip("[]"), "0"), (host_of(text), text.rpartition(":")[2])):
        with suppress(ValueError):
            parsed = ip_address(host)
            return host_port(str(getattr(parsed, "ipv4_mapped", None) or parsed), int(port))
    # The port changes with each connection, so a name with it would escape the throttle on password guesses.
    name = str(address[0]) if isinstance(address, tuple) else text
    return name.replace(":", "-")


class StreamRelay(Relay):
    """Create it in the streams' event loop. Afterwards, `error` is the first exception that they raised."""

    def __init__(self, reader: StreamReader, writer: StreamWriter, *, crosses_threads: bool) -> None:
        async def send(data: bytes) -> None:
            try:
                writer.write(data)
            except RuntimeError as error:
                if hasattr(writer, "is_closing") and writer.is_closing():  # uvloop reports the loss like this
                    raise ConnectionResetError("the connection is lost") from error
                raise
            await writer.drain()

        super().__init__(LINGER_SECONDS)
        self._receive: Callable[[int], Awaitable[bytes]] = reader.read
        self._send: Callable[[bytes], Awaitable[None]] = send
        if crosses_threads:
            self._receive = in_this_loop(reader.read)
            self._send = in_this_loop(send)
        self.error: Exception | None = None

    async def _read(self) -> bytes | None:
        return await self._receive(READ_BYTES) or None

    async def _write(self, data: bytes) -> None:
        await self._send(data)

    async def _run_input(self) -> None:
        try:
            await self._copy_input()
        except Exception as error:
            self.error = self.error or error
        finally:
            self._outer.write_eof()  # the client may still read the answers

    async def _run_output(self) -> None:
        try:
            await self._copy_output()
        except Exception as error:
            self.error = self.error or error
            with suppress(TimeoutError):  # the reader may have more input, but need not ever end
                async with asyncio.timeout(self._linger):
                    while await self._take_output():
                        pass
            self._outer.close()


async def close_stream(writer: Any) -> None:
    """Close *writer*, and abort it after the linger: `close` alone waits until the client reads."""
    is_closed = False
    try:
        with suppress(Exception):  # it may be broken already, or lack the optional methods
            writer.close()
            async with asyncio.timeout(LINGER_SECONDS):
                with suppress(OSError):  # the reason for which it has closed
                    # All callers share one future, which the timeout must not cancel.
                    await asyncio.shield(writer.wait_closed())
                is_closed = True
    finally:
        if not is_closed:
            with suppress(Exception):
                writer.transport.abort()

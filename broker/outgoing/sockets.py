"""Open a TCP connection to the first address of a name that answers [RFC 8305].

Each address gets a short head start. The next is then tried beside it, so an address that drops packets
costs a moment instead of the whole timeout. asyncio can do this too, but uvloop and blocking code cannot.
"""

from __future__ import annotations

import asyncio
import os
import selectors
import socket
from collections import deque
from contextlib import suppress
from itertools import chain, zip_longest
from typing import Any, Final

from broker.runtime.futures import start_task
from broker.runtime.timing import monotonic

ATTEMPT_DELAY_SECONDS: Final = 0.25  # [RFC 8305 5]

Address = tuple[int, int, int, str, Any]  # an entry of `socket.getaddrinfo`


async def open_socket(host: str, port: int) -> socket.socket:
    """Return a connected, non-blocking socket. Raise OSError. The caller limits the time."""
    loop = asyncio.get_running_loop()
    try:  # a literal address must not wait for a thread
        found = _resolve(host, port, socket.AI_NUMERICHOST)
    except socket.gaierror:
        found = await loop.run_in_executor(None, _resolve, host, port)
    attempts: set[asyncio.Task[socket.socket]] = set()
    errors: list[BaseException] = []
    try:
        while found or attempts:
            if found:
                attempts.add(start_task(_connect(found.popleft())))
            delay = ATTEMPT_DELAY_SECONDS if found else None
            done, _ = await asyncio.wait(attempts, timeout=delay, return_when=asyncio.FIRST_COMPLETED)
            for attempt in done:
                attempts.remove(attempt)
                error = attempt.exception()
                if error is None:
                    return attempt.result()
                errors.append(error)
    finally:
        for attempt in attempts:
            attempt.cancel()
            attempt.add_done_callback(_close_unused)
    raise _choose_error(errors)


async def _connect(address: Address) -> socket.socket:
    sock = _new_socket(address)
    try:
        await asyncio.get_running_loop().sock_connect(sock, address[4])
    except BaseException:
        sock.close()
        raise
    return sock


def _close_unused(attempt: asyncio.Task[socket.socket]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()


def open_socket_blocking(host: str, port: int, timeout: float) -> socket.socket:
    """Return a connected socket whose operations have *timeout* too. Raise OSError, such as TimeoutError."""
    found = _resolve(host, port)
    deadline = monotonic() + timeout
    attempts: list[socket.socket] = []
    errors: list[BaseException] = []
    selector = selectors.DefaultSelector()
    try:
        while found or selector.get_map():
            if found:
                address = found.popleft()
                try:
                    attempts.append(_new_socket(address))
                    with suppress(BlockingIOError):
                        attempts[-1].connect(address[4])
                except OSError as error:
                    errors.append(error)
                    continue
                selector.register(attempts[-1], selectors.EVENT_WRITE, attempts[-1])
            left = deadline - monotonic()
            if left <= 0:
                raise TimeoutError("timed out")
            for key, _ in selector.select(min(left, ATTEMPT_DELAY_SECONDS) if found else left):
                sock: socket.socket = key.data
                selector.unregister(sock)
                code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                if not code:
                    sock.settimeout(timeout)
                    attempts.remove(sock)
                    return sock
                errors.append(OSError(code, os.strerror(code)))
    finally:
        selector.close()
        for sock in attempts:
            sock.close()
    raise _choose_error(errors)


def _resolve(host: str, port: int, flags: int = 0) -> deque[Address]:
    """Return the addresses in the system's order, but with IPv6 and IPv4 taking turns [RFC 8305 4]."""
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
    except UnicodeError:
        raise socket.gaierror(socket.EAI_NONAME, "the host name is invalid") from None
    families: dict[int, list[Address]] = {}
    for address in found:
        families.setdefault(address[0], []).append(address)
    return deque(filter(None, chain.from_iterable(zip_longest(*families.values()))))


def _new_socket(address: Address) -> socket.socket:
    sock = socket.socket(*address[:3])
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


def _choose_error(errors: list[BaseException]) -> BaseException:
    """Prefer a host's own answer to the complaint that this machine has no route for IPv6."""
    return next((error for error in errors if isinstance(error, ConnectionRefusedError)), errors[-1])

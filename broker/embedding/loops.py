"""Chooses the event loop of a program that embeds a broker."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

from broker.runtime import system
from broker.transport.loop import EmbeddedLoop


def loop_factory() -> asyncio.AbstractEventLoop:
    """Return a new event loop on which a broker needs less CPU time. `Broker.run` uses the same loop.

    Pass this function to `asyncio.Runner`, or from Python 3.12 on to `asyncio.run`. On systems other than
    Linux, it returns asyncio's usual loop.
    """
    return EmbeddedLoop() if system.has_epoll() else asyncio.new_event_loop()


def may_use_embedded_loop() -> bool:
    """Return True if the system has epoll, and the program has not set an event loop policy of its own."""
    # Python 3.14 deprecates policies, and warns about the public function.
    names = vars(asyncio.events)
    get_policy = names.get("_get_event_loop_policy") or names.get("get_event_loop_policy")
    return system.has_epoll() and (get_policy is None or type(get_policy()).__module__.startswith("asyncio."))


def run_in_new_loop(main: Coroutine[Any, Any, None]) -> None:
    """Like `asyncio.run`, but on an `EmbeddedLoop` where possible."""
    if not may_use_embedded_loop():
        asyncio.run(main)
        return
    try:
        with asyncio.Runner(loop_factory=EmbeddedLoop) as runner:
            # A Runner leaves this to the factory. The child watchers of Python 3.11 depend on it.
            asyncio.set_event_loop(runner.get_loop())
            runner.run(main)
    finally:
        asyncio.set_event_loop(None)

"""Run the socket tests on each engine, and with --full also on the daemon's loop and on uvloop."""

from __future__ import annotations

import asyncio
import select
from collections.abc import Callable
from functools import partial

import pytest

from broker import Capacity
from broker.transport.loop import new_event_loop
from tests.support.steady_loop import SteadyLoop
from tests.transport import sockets

try:
    import uvloop
except ImportError:
    uvloop = None

LOOPS: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {"asyncio": SteadyLoop}
LOOPS["daemon"] = partial(new_event_loop, Capacity().wakeup_interval)
if uvloop is not None:
    LOOPS["uvloop"] = uvloop.new_event_loop
ENGINES = ["asyncio", *(["epoll"] if hasattr(select, "epoll") else [])]


@pytest.fixture(
    params=[
        pytest.param(f"{engine}-{loop}", marks=() if loop == "asyncio" else pytest.mark.full)
        for engine in ENGINES
        for loop in LOOPS
    ]
)
def engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """The name of the engine that `serving` uses, in a loop that `run` makes."""
    name, _, loop = str(request.param).partition("-")
    monkeypatch.setattr(sockets, "engine", name)
    monkeypatch.setattr(sockets, "new_loop", LOOPS[loop])
    return name

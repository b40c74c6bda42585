"""Wait for a call of the broker in a plain function."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

from broker.errors import BrokerError
from broker.runtime.threads import running_loop, submit, wait_for_result

T = TypeVar("T")


def block_on(loop: asyncio.AbstractEventLoop | None, work: Coroutine[Any, Any, T]) -> T:
    """Return the result of *work*, which runs in the broker's *loop*. Raise BrokerError."""
    if running_loop() is not None:
        work.close()
        raise BrokerError("this call would block the event loop; use `await broker.publish(...)` here")
    if loop is None:
        work.close()
        raise BrokerError("the broker is not running")
    return wait_for_result(loop, submit(loop, work))

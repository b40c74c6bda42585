"""Start and stop the runners of all handlers together."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from broker.app.handler import Handler
from broker.app.runner import Host, Runner


class Runners:
    """The runners of one broker, from a start to the next stop."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._runners: list[Runner] = []

    @property
    def is_busy(self) -> bool:
        return any(runner.is_busy for runner in self._runners)

    async def start(self, handlers: Iterable[Handler], patience: float | None = None) -> None:
        """Subscribe, and raise any refusal. After *patience* seconds, go on subscribing in the background."""
        runners = [Runner(handler, self._host) for handler in handlers]
        self._runners += runners
        if runners:
            done, _ = await asyncio.wait([runner.subscribed for runner in runners], timeout=patience)
            for subscribed in done:
                subscribed.result()
        for runner in runners:
            runner.resume()

    def add(self, handler: Handler) -> Runner:
        """Run a handler that was registered after the start."""
        runner = Runner(handler, self._host)
        self._runners.append(runner)
        runner.resume()
        return runner

    async def stop(self, seconds: float) -> None:
        """Give the calls in progress this long to finish."""
        deadline = asyncio.get_running_loop().time() + seconds
        await asyncio.gather(*(runner.stop(deadline) for runner in self._runners))

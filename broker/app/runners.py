"""Start and stop the runners of all handlers together."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator

from broker.app.calls import Host
from broker.app.handler import Handler
from broker.app.runner import Runner


class Runners:
    """The runners of one broker, from a start to the next stop."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._runners: list[Runner] = []
        self._suspects = asyncio.Lock()

    def __iter__(self) -> Iterator[Runner]:
        return iter(tuple(self._runners))

    async def start(self, handlers: Iterable[Handler], patience: float | None = None) -> None:
        """Subscribe, and raise any refusal. After *patience* seconds, go on subscribing in the background."""
        runners = [self._create(handler) for handler in handlers]
        if runners:
            done, _ = await asyncio.wait([runner.subscribed for runner in runners], timeout=patience)
            for subscribed in done:
                subscribed.result()
        for runner in runners:
            runner.resume()

    def add(self, handler: Handler) -> Runner:
        """Run a handler that was registered after the start."""
        runner = self._create(handler)
        runner.resume()
        return runner

    def _create(self, handler: Handler) -> Runner:
        runner = Runner(handler, self._host, self._suspects)
        self._runners.append(runner)
        return runner

    async def stop(self, seconds: float) -> None:
        """Give the calls in progress this long to finish."""
        deadline = asyncio.get_running_loop().time() + seconds
        await asyncio.gather(*(runner.stop(deadline) for runner in self._runners))

"""Start and stop the runners of all handlers together."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator

from broker.app.calls import Host
from broker.app.handler import Handler
from broker.app.runner import Runner
from broker.runtime.futures import start_task


class Runners:
    """The runners of one broker, from a start to the next stop."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._runners: list[Runner] = []
        self._leaving: dict[asyncio.Task[None], str] = {}  # the stops of removed handlers, with their names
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

    def remove(self, handler: Handler, seconds: float) -> None:
        """Begin to stop a handler, and give its calls this long to finish."""
        loop = asyncio.get_running_loop()
        for runner in self:
            if runner.handler is handler:
                self._runners.remove(runner)
                runner.pause()
                stopping = start_task(runner.stop(loop.time() + seconds))
                self._leaving[stopping] = handler.name
                stopping.add_done_callback(self._leaving.pop)

    async def settle(self, patience: float) -> None:
        """Wait until the removed handlers have stopped, and the added ones have subscribed."""
        if changes := [*self._leaving, *(runner.subscribed for runner in self._runners)]:
            await asyncio.wait(changes, timeout=patience)

    def _create(self, handler: Handler) -> Runner:
        predecessors = [stopping for stopping, name in self._leaving.items() if name == handler.name]
        runner = Runner(handler, self._host, self._suspects, predecessors)
        self._runners.append(runner)
        return runner

    async def stop(self, seconds: float) -> None:
        """Give the calls in progress this long to finish."""
        deadline = asyncio.get_running_loop().time() + seconds
        await asyncio.gather(*(runner.stop(deadline) for runner in self._runners), *self._leaving)

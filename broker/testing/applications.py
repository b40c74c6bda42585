"""Run an application's own broker object in a test, with the test's settings.

The application's code refers to that object, so the kit takes it over instead of copying its handlers. Until
it is given back, the application's calls to start and stop it do nothing.
"""

from __future__ import annotations

import asyncio
import threading
import warnings
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import cast

from broker.app.application import Router
from broker.app.background_remote import BackgroundRemoteBroker
from broker.app.remote import RemoteBroker
from broker.app.runner import Runner
from broker.app.service import HandlerService
from broker.background import BackgroundBroker
from broker.broker import Broker
from broker.config import Config
from broker.embedding.arguments import wrong_type
from broker.hook.base import HookBase
from broker.queues.remote import RemoteQueues
from broker.testing.hook_loop import HookLoop

Lender = Broker | BackgroundBroker | RemoteBroker | BackgroundRemoteBroker
App = Lender | Router
Clock = Callable[[], float]
Loop = asyncio.AbstractEventLoop | None
MoveTo = Callable[[Loop], Awaitable[None]]


class Loan:
    """The part of the test broker that depends on the application. This one is for tests without any."""

    def __init__(self, app: Lender | None = None) -> None:
        self._lender = app
        self._cleanup = ExitStack()

    def check_settings(self, config: Config) -> None:
        """Warn if the test's settings allow what the application's deny."""

    def take(self, move_to: MoveTo) -> None:
        """Take over the application's object, in the kit's thread."""
        if self._lender is not None:
            self._cleanup.enter_context(self._lender._lend())
        if isinstance(self._lender, Broker | RemoteBroker):  # the blocking forms have a loop of their own
            application = self._lender._application
            application.move_to = move_to
            self._cleanup.callback(setattr, application, "move_to", None)
            self._cleanup.callback(setattr, application, "loop", None)

    async def move(self, loop: Loop, thread: threading.Thread) -> None:
        """Run the application's coroutines in the *loop* of *thread*, or with None in the kit's."""
        assert self._lender is not None
        self._lender._application.loop = loop

    def hook_loop(self) -> Loop:
        """Return the application's loop if the broker needs it to run hooks."""
        return None

    def note_test_loop(self) -> None:
        """Called in the task of an asyncio test, whenever that uses the kit."""

    def create_broker(self, config: Config, hooks: Sequence[HookBase], clock: Clock, wall: Clock) -> Broker:
        return Broker(config, hooks=hooks, clock=clock, wall=wall)

    async def start_handlers(self, url: str, on_failure: Callable[[str, BaseException], None]) -> None:
        """Start the handlers, if they do not start with the broker."""

    async def stop_handlers(self) -> None:
        pass

    def runners(self, service: HandlerService) -> dict[str, Runner]:
        """Return the running handlers, by the names of their logs."""
        return {service.log_name(each.handler): each for each in service.runners}

    def give_back(self) -> None:
        """Restore the application's object, after the broker has stopped."""
        self._cleanup.close()


def make_loan(app: object, *, starts_with_app: bool) -> Loan:
    if app is None:
        return Loan()
    if isinstance(app, Broker):
        return BrokerLoan(app, starts_with_app=starts_with_app)
    if isinstance(app, BackgroundBroker):
        return EmbeddedLoan(app)
    if isinstance(app, RemoteBroker | BackgroundRemoteBroker):
        return RemoteLoan(app)
    if isinstance(app, Router):
        return RouterLoan(app)
    raise wrong_type("app", "the Router, Broker, BackgroundBroker or RemoteBroker that has the handlers", app)


class EmbeddedLoan(Loan):
    def __init__(self, app: Broker | BackgroundBroker) -> None:
        super().__init__(app)
        self._broker = app if isinstance(app, Broker) else app.broker
        self._recipe = self._broker._recipe

    def check_settings(self, config: Config) -> None:
        path = self._recipe.config.acl.file
        if path and not config.acl.file:
            text = (
                f'the test broker ignores the application\'s ACL; pass settings={{"acl.file": {str(path)!r}}}'
            )
            warnings.warn(text, stacklevel=2)

    def create_broker(self, config: Config, hooks: Sequence[HookBase], clock: Clock, wall: Clock) -> Broker:
        self._broker._assemble(self._recipe.for_test(config, hooks, clock, wall))
        return self._broker


class BrokerLoan(EmbeddedLoan):
    """The program chooses the loop of a `Broker`, and so that of its hooks."""

    def __init__(self, app: Broker, *, starts_with_app: bool) -> None:
        super().__init__(app)
        self._starts_with_app = starts_with_app

    def take(self, move_to: MoveTo) -> None:
        super().take(move_to)
        self._hooks = HookLoop(self._broker, self._cleanup, starts_with_app=self._starts_with_app)

    def create_broker(self, config: Config, hooks: Sequence[HookBase], clock: Clock, wall: Clock) -> Broker:
        recipe = self._recipe.for_test(config, hooks, clock, wall)
        self._hooks.adopt([*recipe.hooks, *recipe.added_hooks])
        self._broker._assemble(recipe)
        return self._broker

    async def move(self, loop: Loop, thread: threading.Thread) -> None:
        await self._hooks.move(loop, thread)

    def hook_loop(self) -> Loop:
        return self._hooks.loop


class RouterLoan(EmbeddedLoan):
    """No program starts a broker for the router, so an asyncio test's own loop runs its coroutines."""

    def __init__(self, router: Router) -> None:
        super().__init__(Broker())
        self._router = router

    def take(self, move_to: MoveTo) -> None:
        super().take(move_to)
        self._broker.include(self._router)
        self._cleanup.callback(self._broker.exclude, self._router)

    def note_test_loop(self) -> None:
        self._broker._application.loop = asyncio.get_running_loop()


class RemoteLoan(Loan):
    def __init__(self, app: RemoteBroker | BackgroundRemoteBroker) -> None:
        super().__init__(app)
        self._app = app if isinstance(app, RemoteBroker) else app.broker

    def create_broker(self, config: Config, hooks: Sequence[HookBase], clock: Clock, wall: Clock) -> Broker:
        self._app._clock = clock
        return super().create_broker(config, hooks, clock, wall)

    def runners(self, service: HandlerService) -> dict[str, Runner]:
        own = {self._app._log_name(each.handler): each for each in self._app._runners or ()}
        return super().runners(service) | own

    async def start_handlers(self, url: str, on_failure: Callable[[str, BaseException], None]) -> None:
        await self._app._stop()  # an earlier call may have connected to the real broker
        make_queues = cast(Callable[..., RemoteQueues], self._app._make_queues)
        # Its pings follow the real time, so with a Keep Alive the test's clock would disconnect it.
        self._app._make_queues = partial(make_queues, address=url, tls=None, keep_alive=0)
        self._app._on_failure = on_failure
        await self._app._start()

    async def stop_handlers(self) -> None:
        await self._app._stop()

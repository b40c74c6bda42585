"""Subscriptions that are read with blocking calls, or by a callback."""

from __future__ import annotations

import inspect
import logging
import math
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Self

from broker.embedding.arguments import check_callable
from broker.embedding.local import NOT_A_DECORATOR, LocalSubscription
from broker.packet.message import Message
from broker.runtime.diagnostics import quote
from broker.runtime.misspellings import add_advice
from broker.runtime.timing import monotonic

log = logging.getLogger("broker")

WAIT_STEP_SECONDS = 0.5  # Ctrl-C does not interrupt a wait on Windows
IDLE_POLL_SECONDS = 0.005


class BlockingSubscription:
    """An iterator over the messages that match one filter. `BackgroundBroker.subscribe` returns it.

    Iteration waits for each message, and ends when the subscription has ended and no message is left. The
    subscription ends with `close`, at the end of a `with` block, or when the broker stops.
    """

    def __init__(self, local: LocalSubscription, check_caller: Callable[[], None]) -> None:
        self._local = local
        self._check_caller = check_caller
        self.closed = False  # by the program

    def get(self, timeout: float | None = None) -> Message | None:
        """Return the next message, or None if none arrives in *timeout* seconds or none ever will.

        A timeout of 0 only polls, and None waits without limit.
        """
        self._check_caller()
        deadline = math.inf if timeout is None else monotonic() + timeout
        while True:
            try:
                message = self._local.poll()
            except StopAsyncIteration:
                return None
            remaining = deadline - monotonic()
            if message is not None or remaining <= 0:
                return message
            self._local.wait_blocking(min(remaining, WAIT_STEP_SECONDS))

    def close(self) -> None:
        """End the subscription. Waiting messages can still be read, but are not passed to a callback."""
        self.closed = True
        self._local.close_and_wait()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Message:
        message = self.get()
        if message is None:
            raise StopIteration
        return message

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    if not TYPE_CHECKING:  # so that type checkers also reject the call

        def __call__(self, *args, **kwargs):
            self.close()
            raise TypeError(NOT_A_DECORATOR)


def check_callback(callback: Callable[[Message], object] | None) -> None:
    if callback is not None:
        check_callable("callback", callback)
        if inspect.iscoroutinefunction(callback):
            raise TypeError("callback must be a plain function; in a coroutine, use Broker.subscribe")


class CallbackThread(threading.Thread):
    """Passes the messages of one subscription to a callback, so that it cannot hold up the broker."""

    def __init__(
        self, subscription: BlockingSubscription, topic_filter: str, callback: Callable[[Message], object]
    ) -> None:
        super().__init__(name="pybroker-callback", daemon=True)
        self._subscription = subscription
        self._topic_filter = topic_filter
        self._callback = callback
        self._is_waiting = False

    def run(self) -> None:
        with self._subscription as messages, suppress(StopAsyncIteration):
            while not messages.closed:
                self._is_waiting = False
                message = messages._local.poll()
                if message is None:
                    self._is_waiting = True
                    messages._local.wait_blocking(WAIT_STEP_SECONDS)
                elif not messages.closed:
                    self._handle(message)

    def _handle(self, message: Message) -> None:
        try:
            self._callback(message)
        except Exception as error:
            add_advice(error)
            text = "the callback for %s failed on %s"
            log.exception(text, quote(self._topic_filter), quote(message.topic_name))

    def _is_busy(self) -> bool:
        has_work = self._subscription._local.backlog_bytes or not self._is_waiting
        return bool(has_work) and self.is_alive() and self is not threading.current_thread()

    @staticmethod
    def wait_until_idle(threads: Sequence[CallbackThread], deadline: float) -> None:
        """Let the callbacks catch up while they can still use the broker."""
        while monotonic() < deadline and (busy := next(filter(CallbackThread._is_busy, threads), None)):
            busy.join(IDLE_POLL_SECONDS)

    @staticmethod
    def join_all(threads: Iterable[CallbackThread], deadline: float) -> None:
        """Wait for *threads* to finish. At *deadline*, discard the messages that they have not handled."""
        for thread in threads:
            if thread is threading.current_thread() or thread.ident is None:
                continue
            thread.join(max(WAIT_STEP_SECONDS, deadline - monotonic()))
            if thread.is_alive():
                thread._subscription.close()
                log.warning(
                    "the callback for %s was still busy when the broker stopped (capacity.grace_time); "
                    "its remaining %d messages are discarded. A handler (@broker.on) would keep them",
                    quote(thread._topic_filter),
                    thread._subscription._local.waiting_count,
                )

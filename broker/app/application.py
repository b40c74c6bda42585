"""The handlers that a program has registered. They outlast any one run of its broker."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from broker.queues.handler_names import EMBEDDED, handler_log_name

if TYPE_CHECKING:
    from broker.app.handler import Handler

F = TypeVar("F", bound=Callable[..., Any])

DEFAULT_CONCURRENCY = 8
DEFAULT_ATTEMPTS = 8


class Application:
    def __init__(self) -> None:
        self.handlers: dict[str, Handler] = {}  # by the name of the queue
        self.on_added: Callable[[Handler], None] | None = None  # set while the handlers run

    def on(self, topic: str, name: str | None, concurrency: int, attempts: int) -> Callable[[F], F]:
        """Implement `Broker.on`."""
        from broker.app.handler import Handler, TopicPattern

        pattern = TopicPattern(topic)

        def register(function: F) -> F:
            handler = Handler(pattern, function, name, concurrency, attempts)
            key = handler_log_name(EMBEDDED, handler.name, handler.topic_filter)
            if key in self.handlers:
                raise ValueError(
                    f"there is already a handler called {handler.name} for {topic!r}; "
                    'tell them apart with @broker.on(..., name="...")'
                )
            if self.on_added is not None:
                self.on_added(handler)
            self.handlers[key] = handler
            return function

        return register

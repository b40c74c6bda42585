"""What a handler's call means for the messages that it publishes: their safety, and the end of a loop."""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import dataclass

from broker.app.application import Application
from broker.packet.message import Message
from broker.queues.messages import with_pair
from broker.runtime.timing import monotonic
from broker.topic.match import match

HOPS = "handler-hops"
MAX_HOPS = 32
PACED_SECONDS = 0.5  # a handler that waits this long before it publishes repeats on purpose


@dataclass(slots=True)
class HandlerCall:
    application: Application
    messages: Sequence[Message]
    started_at: float
    is_running: bool = True  # a task that the handler has started may outlast the call


current_call: ContextVar[HandlerCall | None] = ContextVar("current_call", default=None)


def handles_acknowledged_message() -> bool:
    """Return True inside a handler's call for a message with QoS 1 or 2."""
    call = current_call.get()
    return call is not None and call.is_running and any(message.qos for message in call.messages)


def is_in_handler_of(application: Application) -> bool:
    """Return True inside a call of one of its handlers, which must not wait for a stop that waits for it."""
    call = current_call.get()
    return call is not None and call.is_running and call.application is application


def count_hops(message: Message) -> int:
    """Return how many calls in a row have led to *message*."""
    for name, value in message.properties.get("user_property", ()):
        if name == HOPS and value.isdecimal():
            return int(value[:9])
    return 0


def mark_hop(message: Message, application: Application) -> Message:
    """Return the message to publish. It carries a count if it goes from a handler to one of this program."""
    call = current_call.get()
    if call is None or monotonic() - call.started_at >= PACED_SECONDS:
        return message
    if not any(match(each.topic_filter, message.topic_name) for each in tuple(application.handlers.values())):
        return message
    return with_pair(message, HOPS, str(1 + min(map(count_hops, call.messages))))

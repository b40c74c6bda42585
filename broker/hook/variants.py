"""Dispatch patterns with rules for one event: expiry, taking a message back, holds and fallbacks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from broker.errors import AcknowledgeOnly, BadAuthenticationMethod, MqttError
from broker.hook.base import AuthStep, ClientInfo, Hold, HookBase, Origin
from broker.hook.dispatch import Event, HookCaller, NotifyAllNow, TransformChain
from broker.hook.validation import (
    check_verdict,
    combine_futures,
    drop_stale_encoding,
    hook_failure_error,
    log_hook_failure,
    validate_auth_step,
    validate_hold,
    validate_message,
)
from broker.log_limiter import quote
from broker.packet.message import Message

EXPIRY_INTERVAL: Final = "message_expiry_interval"


class ExpiryRule:
    """Applies a Message Expiry Interval that a hook has changed."""

    def __init__(self, clock: Callable[[], float], maximum_seconds: int) -> None:
        self._clock = clock
        self._maximum_seconds = maximum_seconds  # limits.message_expiry_interval; 0 means no limit

    def update(self, message: Message, interval: int | None, deadline: float | None) -> Message:
        """Return *message* with the deadline that its Message Expiry Interval asks for.

        *interval* and *deadline* are the values from before the hooks ran. An `expires_at` set by a hook is
        kept, and so is the publisher's deadline if a hook only left the property out.
        """
        wanted = message.properties.get(EXPIRY_INTERVAL)
        if not isinstance(wanted, int):
            return message
        if message.expires_at is not None and (message.expires_at != deadline or wanted == interval):
            return message
        seconds = min(wanted, self._maximum_seconds or wanted)
        properties = {**message.properties, EXPIRY_INTERVAL: seconds}
        return message.with_(properties=properties, expires_at=self._clock() + seconds)


class PublishChain(TransformChain[Message]):
    def __init__(self, caller: HookCaller, expiry: ExpiryRule) -> None:
        super().__init__(caller, HookBase.on_publish_received, validate_message)
        self._expiry = expiry

    async def __call__(self, client: ClientInfo, message: Message) -> Message:
        deadline = message.expires_at
        interval = None if deadline is None else message.properties.get(EXPIRY_INTERVAL)
        message = await super().__call__(client, message)
        return self._expiry.update(drop_stale_encoding(message), interval, deadline)


class DeliveryChain(Event[str, Message]):
    def __init__(self, caller: HookCaller, expiry: ExpiryRule) -> None:
        super().__init__(caller, HookBase.on_publish_deliver)
        self._expiry = expiry

    def __call__(self, client_id: str, message: Message) -> Message | None:
        """Return the message for this client, or None if a hook failed and the delivery must be dropped."""
        for method in self.handlers:
            try:
                changed = self._caller.contexts.initial.copy().run(method.call, client_id, message)
                if changed is not message:
                    changed = validate_message(method, changed)
                    interval = message.properties.get(EXPIRY_INTERVAL)
                    message = self._expiry.update(changed, interval, message.expires_at)
            except (Exception, asyncio.CancelledError):  # raised by the hook itself
                log_hook_failure(method)
                return None
        return message


class FirstRefusalWithUndo(Event[ClientInfo, Message]):
    def __init__(self, caller: HookCaller, undo: NotifyAllNow[ClientInfo, Message]) -> None:
        super().__init__(caller, HookBase.on_accepted)
        self._undo = undo

    def __call__(self, client: ClientInfo, message: Message) -> None:
        """If a hook refuses, call `on_taken_back` on the hooks before it and raise MqttError."""
        for method in self.handlers:
            try:
                check_verdict(method, self._caller.call_now(method, (client, message)))
            except AcknowledgeOnly:
                raise
            except (Exception, asyncio.CancelledError) as error:
                for undo in self._undo.handlers:
                    if undo.position < method.position:
                        self._caller.notify_now(undo, (client, message))
                if isinstance(error, MqttError):
                    raise
                raise hook_failure_error(method) from error


class CollectHolds(Event[ClientInfo | None, Message, bool, Origin]):
    last_held: asyncio.Future[None] | None = None  # the latest Hold.acknowledgement

    def __call__(self, client: ClientInfo | None, message: Message, dup: bool, origin: Origin) -> Hold | None:
        """Return the combined Hold of all hooks. Raise MqttError if one refuses or fails."""
        contexts = self._caller.contexts
        context = None if client is None else contexts.for_connection(client)
        held: Hold | None = None
        for method in self.handlers:
            try:
                if context is None or context.entered:
                    found = contexts.select(client).run(method.call, client, message, dup, origin)
                else:
                    context.entered = True  # ConnectionContext.run, inlined on this hot path
                    try:
                        found = context.variables.run(method.call, client, message, dup, origin)
                    finally:
                        context.entered = False
            except MqttError:
                raise
            except (Exception, asyncio.CancelledError) as error:
                raise hook_failure_error(method) from error
            if found is not None:
                found = validate_hold(method, found)
                held = found if held is None else _combine_holds(held, found)
        if held is not None and held.acknowledgement is not None:
            self.last_held = held.acknowledgement
        return held


def _combine_holds(one: Hold, other: Hold) -> Hold:
    acknowledgement = combine_futures(one.acknowledgement, other.acknowledgement)
    return Hold(acknowledgement, combine_futures(one.reading, other.reading))


class CollectFutures(Event[()]):
    def __init__(self, caller: HookCaller, on_taken: CollectHolds) -> None:
        super().__init__(caller, HookBase.still_held)
        self._on_taken = on_taken

    def __call__(self) -> asyncio.Future[None] | None:
        """Return the future to wait for before confirming earlier messages, or None."""
        held = self._on_taken.last_held
        if held is not None and held.done():
            held = self._on_taken.last_held = None
        for method in self.handlers:
            try:
                found = validate_hold(method, Hold(self._caller.call_now(method))).acknowledgement
            except Exception:
                log_hook_failure(method)
            else:
                held = combine_futures(held, found)
        return held


class CollectValues(Event[()]):
    def __call__(self) -> dict[str, int | str]:
        """Merge the values of all hooks, skipping any hook that fails."""
        values: dict[str, int | str] = {}
        for method in self.handlers:
            try:
                values |= {str(name): value for name, value in self._caller.call_now(method).items()}
            except (Exception, asyncio.CancelledError):
                log_hook_failure(method)
        return values


class FirstAuthProvider(Event[ClientInfo, str, bytes | None]):
    async def __call__(self, client: ClientInfo, method: str, data: bytes | None) -> AuthStep:
        """Return the first step that a hook provides. Raise BadAuthenticationMethod if there is none."""
        for provider in self.handlers:
            step = await self._caller.decide(provider, client, method, data)
            if step is not None:
                return validate_auth_step(provider, step)
        raise BadAuthenticationMethod(f"no hook handles authentication method {quote(method)}")


class FirstMessageProvider(Event[str]):
    async def __call__(self, topic_filter: str) -> list[Message]:
        """Return the messages of the first provider, or no messages if it fails."""
        if not self.is_handled:
            return []
        provider = self.handlers[0]
        try:
            found = await self._caller.call(provider, topic_filter)
            messages: list[Any] = self._caller.contexts.initial.copy().run(list, found)  # may be a generator
            return [validate_message(provider, message) for message in messages]
        except Exception:
            log_hook_failure(provider)
            return []

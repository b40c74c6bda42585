"""The hook manager: calls the handlers of each event in order and combines their results."""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextvars import copy_context
from itertools import chain
from types import CoroutineType
from typing import Any, Final

from broker.errors import AcknowledgeOnly, BadAuthenticationMethod, MqttError, StoreError
from broker.hook.base import EVENTS, AuthStep, BrokerApi, ClientInfo, Hold, HookBase, Origin, SessionState
from broker.hook.cancellation import wait_for_hook
from broker.hook.context import HookContext, HookContexts
from broker.hook.eager import PendingResult, StartedCoroutine, as_coroutine, start_eagerly
from broker.hook.validation import (
    HookMethod,
    check_notification_result,
    check_verdict,
    combine_futures,
    drop_stale_encoding,
    hold_futures,
    hook_failure_error,
    invalid_result_error,
    is_refusal,
    is_unchanged,
    log_hook_failure,
    snapshot_fields,
    validate_auth_step,
    validate_hold,
    validate_message,
    validate_type,
    warn_once,
)
from broker.log_limiter import quote
from broker.packet.message import Message
from broker.packet.packets import Connect, SubscribeRequest

log = logging.getLogger("broker.hook")

EXPIRY_INTERVAL: Final = "message_expiry_interval"


def methods_for_event(hooks: Sequence[HookBase], event: str) -> tuple[HookMethod, ...]:
    """Return the handlers for *event*, in the order of *hooks*."""
    return tuple(
        HookMethod(
            hook.id or type(hook).__name__, event, getattr(hook, event), event == "on_publish_received"
        )
        for hook in hooks
        if event in hook.provides
    )


class Hooks:
    """All hooks of one broker.

    A handler fails if it raises anything but a MqttError or takes longer than *timeout* seconds. Failures
    are logged. In an authorizing event they also refuse the request with 0x83.
    """

    def __init__(
        self,
        hooks: Sequence[HookBase] = (),
        timeout: float = 10.0,
        clock: Callable[[], float] = time.monotonic,
        max_expiry_seconds: int = 0,
    ) -> None:
        self._hooks = tuple(hooks)
        self._timeout = timeout
        self._clock = clock
        self._max_expiry_seconds = max_expiry_seconds  # limits.message_expiry_interval; 0 means no limit
        self.contexts = HookContexts()
        self.outside_task = False  # true while the caller runs in an I/O callback instead of a task
        self.is_rechecking = False  # true while `ask_again` calls hooks, which may call it in turn
        lists = {event: methods_for_event(self._hooks, event) for event in EVENTS}
        self._on_connect = lists["on_connect"]
        self._on_auth = lists["on_auth"]
        self._on_connected = lists["on_connected"]
        self._on_disconnect = lists["on_disconnect"]
        self._on_subscribe = lists["on_subscribe"]
        self._on_unsubscribe = lists["on_unsubscribe"]
        self._on_publish = lists["on_publish"]
        self._on_message = lists["on_publish"] + lists["on_publish_received"]
        self._transforms = bool(lists["on_publish_received"])
        self._on_accepted = lists["on_accepted"]
        # For each on_accepted handler, the earlier hooks to notify if it refuses.
        self._taken_back_before = tuple(
            methods_for_event(self._hooks[:at], "on_taken_back")
            for at, hook in enumerate(self._hooks)
            if "on_accepted" in hook.provides
        )
        self._on_taken_back = lists["on_taken_back"]
        self._on_publish_deliver = lists["on_publish_deliver"]
        self._user_may_receive = lists["user_may_receive"]
        self._can_read = lists["can_read"]
        self._on_session_created = lists["on_session_created"]
        self._on_session_resumed = lists["on_session_resumed"]
        self._on_session_ended = lists["on_session_ended"]
        self._store_retained = lists["store_retained"]
        self._get_retained = lists["get_retained"]
        self._on_dropped = lists["on_dropped"]
        self._on_store_failed = lists["on_store_failed"]
        self._on_store_recovered = lists["on_store_recovered"]
        self._on_taken = lists["on_taken"]
        self._on_taken_run = lists["on_taken_run"]
        self._on_delivered = lists["on_delivered"]
        self._on_acknowledged = lists["on_acknowledged"]
        self._on_connack = lists["on_connack"]
        self._on_session = lists["on_session"]
        self._on_subscribed = lists["on_subscribed"]
        self._on_unsubscribed = lists["on_unsubscribed"]
        self._sys_values = lists["sys_values"]
        self._last_held: asyncio.Future[None] | None = None  # the latest Hold.acknowledgement
        self._still_held = lists["still_held"]
        self.may_publish = lists["may_publish"]  # called through the core's PermissionCache
        self._set_flags(lists)

    @property
    def all(self) -> tuple[HookBase, ...]:
        return self._hooks

    def _set_flags(self, lists: dict[str, tuple[HookMethod, ...]]) -> None:
        """Compute the flags that let hot paths skip events without handlers."""
        self.has_async_hooks = any(inspect.iscoroutinefunction(each.call) for each in chain(*lists.values()))
        self.has_on_session_ended = bool(self._on_session_ended)
        self.observes_connects = bool(
            self._on_session_created or self._on_session_resumed or self._on_connected
        )
        self.has_hooks = bool(self._hooks)  # connections need a ClientInfo
        self.has_on_disconnect = bool(self._on_disconnect)
        self.authenticates = bool(self._on_connect)
        self.verifies_users = bool(self._on_connect or self._on_auth)
        self.has_on_accepted = bool(self._on_accepted)
        self.inspects_publish = bool(self._on_message or self._on_accepted)
        self.checks_publish = self.inspects_publish or bool(self.may_publish)
        self.inspects_delivery = bool(self._on_publish_deliver or self._can_read)
        self.has_on_publish_deliver = bool(self._on_publish_deliver)
        self.has_user_may_receive = bool(self._user_may_receive)
        self.has_can_read = bool(self._can_read)
        self.replaces_retained_store = bool(self._store_retained or self._get_retained)
        self.has_store_retained = bool(self._store_retained)
        self.has_on_taken = bool(self._on_taken)
        self.has_on_delivered = bool(self._on_delivered)
        self.has_on_subscribed = bool(self._on_subscribed)
        self.has_on_acknowledged = bool(self._on_acknowledged)
        self.has_on_taken_run = bool(self._on_taken_run)
        # A hook with on_taken but no on_taken_run prevents handling messages in runs.
        single = any({"on_taken", "on_taken_run"} & hook.provides == {"on_taken"} for hook in self._hooks)
        self.may_hold_acks = any(hook.holds for hook in self._hooks if "on_taken" in hook.provides)
        self.observes_each_message = single or self.has_on_delivered or self.has_on_acknowledged

    async def init(self, broker: BrokerApi) -> None:
        """Start the hooks in order. If one raises, stop the earlier ones and re-raise."""
        started: list[HookBase] = []
        try:
            for hook in self._hooks:
                await _maybe_await(hook.init(broker))
                started.append(hook)
                self.contexts.initial = copy_context()
        except BaseException:
            await self._stop(started)
            raise

    async def stop(self) -> None:
        """Stop the hooks in reverse order, logging any errors."""
        await self._stop(list(self._hooks))

    async def _stop(self, hooks: list[HookBase]) -> None:
        for hook in reversed(hooks):
            await self._tell((HookMethod(hook.id or type(hook).__name__, "stop", hook.stop),))

    # ---- publishing: authorize, then transform

    def inspect_publish(self, client: ClientInfo, message: Message) -> Message | Awaitable[Message]:
        """Run every `on_publish`, then every `on_publish_received`, and return the resulting message.

        The result is *message* itself only if no hook changed it, and an awaitable only if a hook suspends.
        Raise MqttError if a hook refuses or fails.
        """
        context = self.contexts.for_connection(client)
        if context.entered:
            return context.variables.copy().run(self.inspect_publish_in_context, context, client, message)
        context.entered = True  # ConnectionContext.run, inlined because this runs for every message
        try:
            return context.variables.run(self.inspect_publish_in_context, context, client, message)
        finally:
            context.entered = False

    def inspect_publish_in_context(
        self, context: HookContext, client: ClientInfo, message: Message
    ) -> Message | Awaitable[Message]:
        """Run the publish hooks until one suspends. This is a hot path, so `_begin` is inlined."""
        before = snapshot_fields(message)
        methods = iter(self._on_message)
        in_place = self.outside_task
        given = message
        changed = False
        deadline = message.expires_at
        interval = None if deadline is None else message.properties.get(EXPIRY_INTERVAL)
        for method in methods:
            try:
                result = method.call(client, message)
                if in_place or type(result) is not CoroutineType:
                    if result is not None and result is not message:
                        result = self._begun(result, context)
                else:
                    try:
                        result = StartedCoroutine(result, result.send(None), context)
                    except StopIteration as done:
                        result = done.value
            except MqttError:
                raise
            except (Exception, asyncio.CancelledError) as error:  # raised by the hook itself
                raise hook_failure_error(method) from error
            if type(result) is StartedCoroutine:
                rest = self._inspect_later(methods, method, result, client, message, interval, deadline)
                return PendingResult(result, rest)
            if not method.transforms:
                if result is not None:
                    check_verdict(method, result)
            elif not (result is message and is_unchanged(message, before)):
                message = validate_message(method, result)
                changed = True
                before = snapshot_fields(message)
        if not self._transforms and not is_unchanged(message, before):
            changed = True  # on_publish modified the message in place
        if not changed:
            return message
        message = self._update_expiry(drop_stale_encoding(message), interval, deadline)
        return message.with_() if message is given else message

    async def _inspect_later(
        self,
        methods: Iterator[HookMethod],
        method: HookMethod,
        begun: StartedCoroutine,
        client: ClientInfo,
        message: Message,
        interval: int | None,
        deadline: float | None,
    ) -> Message:
        """Finish `inspect_publish` after *method* has suspended."""
        result = await self._decide_begun(method, begun)
        message = _apply_publish_result(method, result, message)
        for method in methods:
            result = await self._decide(method, client, message)
            message = _apply_publish_result(method, result, message)
        return self._update_expiry(drop_stale_encoding(message), interval, deadline)

    def _update_expiry(self, message: Message, interval: int | None, deadline: float | None) -> Message:
        """Return *message* with the deadline that its Message Expiry Interval asks for.

        *interval* and *deadline* are the values from before the hooks ran. An `expires_at` set by a hook is
        kept, and so is the publisher's deadline if a hook only left the property out.
        """
        wanted = message.properties.get(EXPIRY_INTERVAL)
        if not isinstance(wanted, int):
            return message
        if message.expires_at is not None and (message.expires_at != deadline or wanted == interval):
            return message
        seconds = min(wanted, self._max_expiry_seconds or wanted)
        properties = {**message.properties, EXPIRY_INTERVAL: seconds}
        return message.with_(properties=properties, expires_at=self._clock() + seconds)

    # ---- the first refusal decides

    async def on_connect(self, client: ClientInfo, packet: Connect) -> None:
        for method in self._on_connect:
            check_verdict(method, await self._decide(method, client, packet))

    async def on_publish(self, client: ClientInfo, message: Message) -> None:
        """Run only the authorizing half of `inspect_publish`."""
        for method in self._on_publish:
            check_verdict(method, await self._decide(method, client, message))

    def on_accepted(self, client: ClientInfo, message: Message) -> None:
        """If a hook refuses, call `on_taken_back` on the hooks before it and raise MqttError."""
        for method, before in zip(self._on_accepted, self._taken_back_before, strict=True):
            try:
                check_verdict(method, self._call_now(method, client, message))
            except AcknowledgeOnly:
                raise
            except (Exception, asyncio.CancelledError) as error:
                self._tell_now(before, client, message)
                if isinstance(error, MqttError):
                    raise
                raise hook_failure_error(method) from error

    async def on_unsubscribe(self, client: ClientInfo, topic_filter: str) -> None:
        for method in self._on_unsubscribe:
            check_verdict(method, await self._decide(method, client, topic_filter))

    # ---- transform chain

    async def on_publish_received(self, client: ClientInfo, message: Message) -> Message:
        """Run only the transforming half of `inspect_publish`."""
        deadline = message.expires_at
        interval = None if deadline is None else message.properties.get(EXPIRY_INTERVAL)
        for method in self._on_message:
            if method.transforms:
                message = validate_message(method, await self._decide(method, client, message))
        return self._update_expiry(drop_stale_encoding(message), interval, deadline)

    async def on_subscribe(self, client: ClientInfo, request: SubscribeRequest) -> SubscribeRequest:
        for method in self._on_subscribe:
            request = validate_type(SubscribeRequest, method, await self._decide(method, client, request))
            numbers = request.qos in (0, 1, 2) and request.retain_handling in (0, 1, 2)
            if not numbers or not isinstance(request.topic_filter, str):
                raise invalid_result_error(method, request, "SubscribeRequest")
        return request

    def on_publish_deliver(self, client_id: str, message: Message) -> Message | None:
        """Return the message for this client, or None if a hook failed and the delivery must be dropped."""
        for method in self._on_publish_deliver:
            try:
                changed = self.contexts.initial.copy().run(method.call, client_id, message)
                if changed is not message:
                    changed = validate_message(method, changed)
                    interval = message.properties.get(EXPIRY_INTERVAL)
                    message = self._update_expiry(changed, interval, message.expires_at)
            except (Exception, asyncio.CancelledError):  # raised by the hook itself
                log_hook_failure(method)
                return None
        return message

    # ---- all must pass

    def user_may_receive(self, user_name: str | None, client_id: str, topic_name: str) -> bool | None:
        """Return True only if every hook returns True, and None if one fails."""
        for method in self._user_may_receive:
            try:
                result = self.contexts.initial.copy().run(method.call, user_name, client_id, topic_name)
            except MqttError:
                return False
            except (Exception, asyncio.CancelledError):
                log_hook_failure(method)
                return None
            if result is not True:
                if not is_refusal(result):
                    warn_once(method, result, "so the topic is not delivered; return True or False")
                return False
        return True

    def can_read(self, client_id: str, topic_name: str) -> bool:
        """Return True only if every hook returns True."""
        for method in self._can_read:
            try:
                result = self.contexts.initial.copy().run(method.call, client_id, topic_name)
                if result is not True:
                    if not is_refusal(result):
                        warn_once(method, result, "so the message is not delivered; return True or False")
                    return False
            except (Exception, asyncio.CancelledError):
                log_hook_failure(method)
                return False
        return True

    # ---- first provider

    async def on_auth(self, client: ClientInfo, method: str, data: bytes | None) -> AuthStep:
        """Return the first step that a hook provides. Raise BadAuthenticationMethod if there is none."""
        for provider in self._on_auth:
            step = await self._decide(provider, client, method, data)
            if step is not None:
                return validate_auth_step(provider, validate_type(AuthStep, provider, step))
        raise BadAuthenticationMethod(f"no hook handles authentication method {quote(method)}")

    async def store_retained(self, message: Message) -> None:
        await self._decide(self._store_retained[0], message)

    async def get_retained(self, topic_filter: str) -> Iterable[Message]:
        """Return the messages of the first provider, or no messages if it fails."""
        if not self._get_retained:
            return ()
        provider = self._get_retained[0]
        try:
            found = await self._call(provider, topic_filter)
            messages: list[Any] = self.contexts.initial.copy().run(list, found)  # it may be a generator
            return [validate_message(provider, message) for message in messages]
        except Exception:
            log_hook_failure(provider)
            return ()

    # ---- notify all

    async def on_connected(self, client: ClientInfo) -> None:
        await self._tell(self._on_connected, client)

    async def on_disconnect(self, client: ClientInfo, reason: int, text: str) -> None:
        await self._tell(self._on_disconnect, client, reason, text)

    async def on_session_created(self, client_id: str) -> None:
        await self._tell(self._on_session_created, client_id)

    async def on_session_resumed(self, client_id: str) -> None:
        await self._tell(self._on_session_resumed, client_id)

    async def on_session_ended(self, client_id: str) -> None:
        await self._tell(self._on_session_ended, client_id)

    def on_dropped(self, client_id: str, message: Message | None, reason: str) -> None:
        self._tell_now(self._on_dropped, client_id, message, reason)

    def on_taken_back(self, client: ClientInfo, message: Message) -> None:
        self._tell_now(self._on_taken_back, client, message)

    def on_taken(self, client: ClientInfo | None, message: Message, dup: bool, origin: Origin) -> Hold | None:
        """Return the combined Hold of all hooks. Raise MqttError if one refuses or fails."""
        context = None if client is None else self.contexts.for_connection(client)
        held: Hold | None = None
        for method in self._on_taken:
            try:
                if context is None or context.entered:
                    found = self.contexts.select(client).run(method.call, client, message, dup, origin)
                else:
                    context.entered = True  # ConnectionContext.run, inlined as in `inspect_publish`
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
                held = (
                    found
                    if held is None
                    else Hold(*map(combine_futures, hold_futures(held), hold_futures(found)))
                )
        if held is not None and held.acknowledgement is not None:
            self._last_held = held.acknowledgement
        return held

    def notify_taken(self, client: ClientInfo | None, message: Message, origin: Origin) -> None:
        """Like `on_taken`, for a message that cannot be refused. A refusal is only logged."""
        try:
            self.on_taken(client, message, False, origin)
        except MqttError as error:
            log.warning("on_taken refused %s, which is routed anyway: %s", quote(message.topic_name), error)

    def still_held(self) -> asyncio.Future[None] | None:
        """Return the future to wait for before confirming earlier messages, or None."""
        held = self._last_held
        if held is not None and held.done():
            held = self._last_held = None
        for method in self._still_held:
            try:
                found = validate_hold(method, Hold(self._call_now(method))).acknowledgement
            except Exception:
                log_hook_failure(method)
            else:
                held = combine_futures(held, found)
        return held

    def on_taken_run(self, client: ClientInfo, packets: bytes, count: int) -> None:
        self._tell_now(self._on_taken_run, client, packets, count)

    def on_delivered(self, client_id: str, message: Message, qos: int) -> None:
        self._tell_now(self._on_delivered, client_id, message, qos)

    def on_acknowledged(self, client_id: str, message: Message, qos: int, reason: int) -> None:
        self._tell_now(self._on_acknowledged, client_id, message, qos, reason)

    def on_connack(self, client: ClientInfo, reason: int, session_present: bool) -> None:
        self._tell_now(self._on_connack, client, reason, session_present)

    def on_session(self, client_id: str, state: SessionState, waiting: int) -> None:
        self._tell_now(self._on_session, client_id, state, waiting)

    def on_subscribed(
        self, client: ClientInfo, request: SubscribeRequest, reason: int, identifier: int
    ) -> None:
        self._tell_now(self._on_subscribed, client, request, reason, identifier)

    def on_unsubscribed(self, client: ClientInfo, topic_filter: str, reason: int) -> None:
        self._tell_now(self._on_unsubscribed, client, topic_filter, reason)

    def sys_values(self) -> dict[str, int | str]:
        """Merge the values of all hooks, skipping any hook that fails."""
        values: dict[str, int | str] = {}
        for method in self._sys_values:
            try:
                values |= {str(name): value for name, value in self._call_now(method).items()}
            except (Exception, asyncio.CancelledError):
                log_hook_failure(method)
        return values

    def on_store_failed(self, failure: StoreError) -> None:
        self._tell_now(self._on_store_failed, failure)

    def on_store_recovered(self) -> None:
        self._tell_now(self._on_store_recovered)

    # ---- how a method is called

    def _begin(self, method: HookMethod, *args: Any) -> Any:
        """Call *method* and return its result, or a StartedCoroutine for `_wait` if it suspends.

        A coroutine that never suspends needs no timeout. Outside a task the coroutine is not started yet,
        because it may use something that needs one, such as `asyncio.timeout`.
        """
        context = self.contexts.select(args[0] if args else None)
        try:
            return context.run(self._begun, context.run(method.call, *args), context)
        except asyncio.CancelledError as error:
            raise RuntimeError("the hook raised CancelledError, but its task was not cancelled") from error

    def _begun(self, result: Any, context: HookContext) -> Any:
        """Start *result* if it is awaitable; see `_begin`. The caller has entered *context*."""
        if result is None or isinstance(result, Message):
            return result
        if not isinstance(result, CoroutineType):
            if not inspect.isawaitable(result):
                return result
            result = as_coroutine(result)
        return (
            StartedCoroutine(result, None, context) if self.outside_task else start_eagerly(result, context)
        )

    async def _wait(self, begun: StartedCoroutine) -> Any:
        """Await *begun* with the hook timeout. Outside a task, yield first so that the caller creates one."""
        if self.outside_task:
            try:
                await asyncio.sleep(0)
            except BaseException:
                begun.close()
                raise
        return await wait_for_hook(begun, self._timeout)

    async def _call(self, method: HookMethod, *args: Any) -> Any:
        result = self._begin(method, *args)
        return await self._wait(result) if isinstance(result, StartedCoroutine) else result

    async def _decide(self, method: HookMethod, *args: Any) -> Any:
        try:
            return await self._call(method, *args)
        except MqttError:
            raise
        except Exception as error:
            raise hook_failure_error(method) from error

    async def _decide_begun(self, method: HookMethod, begun: StartedCoroutine) -> Any:
        try:
            return await self._wait(begun)
        except MqttError:
            raise
        except Exception as error:
            raise hook_failure_error(method) from error

    async def _tell(self, methods: tuple[HookMethod, ...], *args: Any) -> None:
        for method in methods:
            try:
                check_notification_result(method, await self._call(method, *args))
            except Exception:
                log_hook_failure(method)

    def _call_now(self, method: HookMethod, *args: Any) -> Any:
        result = self.contexts.select(args[0] if args else None).run(method.call, *args)
        if isinstance(result, CoroutineType):
            result.close()
            raise TypeError(f"{method.event} must not return a coroutine: it is not awaited")
        return result

    def _tell_now(self, methods: tuple[HookMethod, ...], *args: Any) -> None:
        for method in methods:
            try:
                check_notification_result(method, self._call_now(method, *args))
            except (Exception, asyncio.CancelledError):
                log_hook_failure(method)


def _apply_publish_result(method: HookMethod, result: Any, message: Message) -> Message:
    """Return the message for the next hook. Raise MqttError if *result* refuses it."""
    if method.transforms:
        return validate_message(method, result)
    check_verdict(method, result)
    return message


async def _maybe_await(result: Any) -> None:
    if inspect.isawaitable(result):
        await result

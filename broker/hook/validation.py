"""Validate the values that hooks return, and report hooks that fail."""

from __future__ import annotations

import asyncio
import inspect
import logging
import sys
from collections.abc import Callable, Mapping, Sequence
from math import isfinite
from typing import TYPE_CHECKING, Any, Final, TypeVar

from broker.errors import (
    AcknowledgeOnly,
    HookUnavailable,
    ImplementationSpecificError,
    MqttError,
    NotAuthorized,
    ReasonCode,
    TopicNameInvalid,
)
from broker.hook.answers import Answer
from broker.hook.base import AuthStep, ClientInfo, Hold, HookBase
from broker.hook.outages import HookOutages
from broker.hook.verdicts import describe_verdict, is_allowing_value, is_refusing_value, split_verdict
from broker.packet.message import Message, _as_subclass
from broker.packet.packets import NO_PROPERTIES, SubscribeRequest
from broker.packet.properties import Place, convert_properties, property_block
from broker.runtime.diagnostics import LogLimiter
from broker.runtime.misspellings import add_advice
from broker.runtime.placeholders import warn_of_placeholder
from broker.runtime.timing import monotonic
from broker.topic.name import check_topic_name

if TYPE_CHECKING:
    from datetime import datetime

log = logging.getLogger("broker.hook")

SLOW_CALL_SECONDS: Final = 0.05
BLOCKED_WARNING_SECONDS: Final = 0.5
ENCODING_ERRORS: Final = (AttributeError, TypeError, ValueError, KeyError, OverflowError)
EVENTS_RETURNING_MESSAGES: Final = ("on_publish_received", "on_publish_deliver", "get_retained")

T = TypeVar("T")
Future = asyncio.Future[None]
FailureObserver = Callable[[str, BaseException], None]  # gets the hook's method by name, and its error


class HookMethod:
    """One hook's handler for one event."""

    __slots__ = (
        "blocked_seconds", "call", "event", "hook", "is_built_in", "keeps_copy", "observers", "outages",
        "position", "returned_none", "returned_verdict", "transforms", "usual_verdict", "warned",
    )  # fmt: skip

    def __init__(
        self,
        hook: HookBase,
        event: str,
        position: int,
        observers: Sequence[FailureObserver],
        outages: HookOutages,
    ) -> None:
        self.outages = outages
        self.observers = observers
        self.hook: str = hook.id or type(hook).__name__
        self.position = position  # of the hook, among all hooks
        self.event = event
        self.call: Callable[..., Any] = getattr(hook, event)
        self.is_built_in = type(hook).__module__.startswith("broker.")  # so it needs no copy of a message
        # The hook may match an acknowledgement with its delivery by the identity of the message.
        self.keeps_copy = event in ("on_delivered", "on_acknowledged") and "on_acknowledged" in hook.provides
        self.transforms = event == "on_publish_received"  # its result replaces the message
        self.blocked_seconds = 0.0  # in slow calls since the last warning; see `note_slow_call`
        self.warned = False  # an unexpected result has been logged
        self.returned_none = False
        self.returned_verdict = False
        self.usual_verdict: object = NotImplemented  # None or True once it has passed `check_verdict`


def note_slow_call(method: HookMethod, seconds: float, warnings: LogLimiter) -> None:
    """Warn once a handler's slow calls add up. A single one may be the fault of a busy machine."""
    method.blocked_seconds += seconds
    if method.blocked_seconds < BLOCKED_WARNING_SECONDS:
        return
    method.blocked_seconds = 0.0
    remedy = "@broker.login" if method.event == "on_connect" else "a handler or asyncio.to_thread"
    text = "hook %s blocked all clients for %.2f s in %s: hooks run in the event loop; use %s for slow work"
    warnings.log(logging.WARNING, "slow", method, text, method.hook, seconds, method.event, remedy)


def log_hook_failure(method: HookMethod) -> Answer:
    """Report the exception being handled, and return its meaning."""
    error = sys.exception()
    assert error is not None
    add_advice(error)
    answer = method.outages.judge(method.hook, method.event, error)
    for observer in method.observers:
        observer(f"{method.hook}.{method.event}", error)
    return answer


def hook_failure_error(method: HookMethod) -> ImplementationSpecificError:
    """Log the exception being handled and return the error that refuses the request."""
    text = f"hook {method.hook} failed in {method.event}"
    return HookUnavailable(text) if log_hook_failure(method).is_outage else ImplementationSpecificError(text)


def invalid_result_error(
    method: HookMethod, value: Any, wanted: str, cause: str = ""
) -> ImplementationSpecificError:
    """Log an invalid result and return the error that refuses the request."""
    log.error("%s.%s returned %.200r; expected a valid %s%s", method.hook, method.event, value, wanted, cause)
    return ImplementationSpecificError(f"{method.hook}.{method.event} did not return a valid {wanted}")


def warn_once(method: HookMethod, value: Any, advice: str) -> None:
    """Log the first unexpected result of *method*. Most values are shown by type: they may hold secrets."""
    if method.warned:
        return
    method.warned = True
    shown = repr(value) if value is None or value is False else f"a value of type {type(value).__name__}"
    log.warning("%s.%s returned %s, %s", method.hook, method.event, shown, advice)


def is_refusal(value: Any) -> bool:
    """Return True for a value that refuses, alone or paired with a reason."""
    return is_refusing_value(split_verdict(value)[0])


def raise_if_refusal(method: HookMethod, value: Any) -> None:
    """Raise the MqttError that *value* stands for, if it is a refusal."""
    if not is_refusal(value):
        return
    text = describe_verdict(f"{method.hook}.{method.event}", value)
    value = split_verdict(value)[0]
    if isinstance(value, MqttError):
        raise value.with_traceback(None)  # the hook may return the same object every time
    if isinstance(value, ReasonCode):
        raise MqttError(text, value)
    if value is AcknowledgeOnly:
        raise AcknowledgeOnly(text)
    if isinstance(value, type) and issubclass(value, MqttError):
        raise MqttError(text, value.reason)
    raise NotAuthorized(text)


def check_verdict(method: HookMethod, value: Any) -> None:
    """Check the result of a handler that can only allow or refuse. Raise MqttError if it refuses."""
    if value is None or value is True:
        method.usual_verdict = value
        _warn_about_mixed_results(method, value)
        return
    if value is False and method.event == "on_connect":
        _warn_about_mixed_results(method, value)
    raise_if_refusal(method, value)
    if inspect.isawaitable(value):
        raise invalid_result_error(method, value, "verdict")
    verdict = split_verdict(value)[0]
    if verdict is None or is_allowing_value(verdict):
        return
    if not _is_true(method, value):
        warn_once(method, value, "which is false, so the request is refused; return True or False")
        raise NotAuthorized(f"{method.hook}.{method.event} returned a false {type(value).__name__}")
    # Such a value may be a reason, a code or a new payload, so it must not allow. It may also hold secrets.
    text = f"{method.hook}.{method.event} returned a value of type {type(value).__name__}"
    advice = ", or message.with_(payload=...)" if method.event in ("on_publish", "on_accepted") else ""
    if not method.warned:
        method.warned = True
        log.error("%s, so the request is refused; return True or False%s", text, advice)
    raise ImplementationSpecificError(text)


def apply_verdict(method: HookMethod, value: Any, message: Message) -> Message:
    """Return the message that a handler has returned, or *message* if it allows that. Raise MqttError."""
    if isinstance(value, Message):
        return value
    check_verdict(method, value)
    return message


def note_publisher(message: Message, client: ClientInfo | None) -> None:
    """Give a publish hook's copy its `user_name` and `received_at`."""
    message.published = (None if client is None else client.user_name, monotonic(), datetime_at)


def datetime_at(moment: float) -> datetime:
    """Return the time in UTC of a reading of `monotonic`."""
    from datetime import UTC, datetime, timedelta  # a plain broker does not load it

    return datetime.now(UTC) - timedelta(seconds=monotonic() - moment)


def _is_true(method: HookMethod, value: Any) -> bool:
    try:
        return bool(value)
    except Exception as error:  # an array, for example
        raise hook_failure_error(method) from error


def _warn_about_mixed_results(method: HookMethod, value: bool | None) -> None:
    """Warn once a handler has returned both None and a bool, as `return user and user.is_active` does."""
    was_mixed = method.returned_none and method.returned_verdict
    if value is None:
        method.returned_none = True
    else:
        method.returned_verdict = True
    if method.returned_none and method.returned_verdict and not was_mixed:
        advice = "; in a LoginHook, only True admits" if method.event == "on_connect" else ""
        log.warning(
            "%s.%s returns True or False for some requests and None for others, and None allows the request. "
            "Return True or False every time%s",
            method.hook, method.event, advice,
        )  # fmt: skip


def check_notification_result(method: HookMethod, value: Any) -> None:
    """Warn if the handler of a notification tries to refuse."""
    if value is not None and is_refusal(value):
        warn_once(method, value, "which is ignored: this event is a notification and cannot refuse")


def check_denial(method: HookMethod, value: Any) -> None:
    """Warn if a read permission is denied by a value that does not look like a refusal."""
    if not is_refusal(value):
        warn_once(method, value, "so the message is not delivered; return True or False")


def validate_type(kind: type[T], method: HookMethod, value: Any) -> T:
    """Return *value* if it has the required type. Raise MqttError for a refusal or any other value."""
    if isinstance(value, kind):
        return value
    raise_if_refusal(method, value)
    raise invalid_result_error(method, value, kind.__name__)


def validate_message(method: HookMethod, value: Any, earlier_topic_name: str = "") -> Message:
    """Return a copy of *value*, which the hook cannot change later, if it can be encoded and stored.

    Raise MqttError otherwise. An invalid Topic Name gives 0x90, as it does for a client.
    """
    message = value if isinstance(value, Message) else validate_type(Message, method, value)
    try:
        copy = _checked_copy(message)
    except TopicNameInvalid as error:
        log.error("%s.%s set an invalid topic_name: %s", method.hook, method.event, error)
        raise
    except ENCODING_ERRORS as error:
        if method.event in EVENTS_RETURNING_MESSAGES:
            raise invalid_result_error(method, value, "Message", f" ({error})") from error
        log.error("%s.%s made the message invalid: %s", method.hook, method.event, error)
        raise ImplementationSpecificError(f"{method.hook}.{method.event} made the message invalid") from error
    if earlier_topic_name and "{" in copy.topic_name:
        warn_of_placeholder(copy.topic_name, earlier_topic_name)
    return copy


def _checked_copy(message: Any) -> Message:
    """Raise TypeError, ValueError or TopicNameInvalid, naming the field that is wrong."""
    topic_name = message.topic_name
    if not isinstance(topic_name, str):
        raise TypeError("topic_name must be a string")
    payload = message.payload
    if not isinstance(payload, bytes):
        if not isinstance(payload, bytearray | memoryview):
            raise TypeError("payload must be bytes; message.with_(payload=...) also takes text")
        payload = bytes(payload)
    qos = message.qos
    if not isinstance(qos, int) or qos not in (0, 1, 2):
        raise ValueError("qos must be 0, 1 or 2")
    retain: Any = message.retain
    if retain is not False and (not isinstance(retain, int) or retain not in (0, 1)):
        raise ValueError("retain must be True or False")
    client_id = message.client_id
    if not isinstance(client_id, str):
        raise TypeError("client_id must be a string")
    client_id.encode()
    expires_at = message.expires_at
    if expires_at is not None and not (isinstance(expires_at, int | float) and isfinite(expires_at)):
        raise ValueError("expires_at must be a finite number or None")
    properties = message.properties
    if properties is None:
        properties = NO_PROPERTIES
    if properties is not NO_PROPERTIES:
        _check_properties(properties)
        properties = convert_properties(properties)
    check_topic_name(topic_name)
    copy = Message(topic_name, payload, qos, message.retain, properties, client_id, message.expires_at)
    copy.mark = message.mark
    return copy if type(message) is Message else _as_subclass(copy, message)


def _check_properties(properties: Any) -> None:
    try:
        property_block(properties, Place.PUBLISH)
    except ENCODING_ERRORS:
        if not isinstance(properties, Mapping):
            raise TypeError("properties must be a dictionary") from None
        for name, value in properties.items():
            try:
                property_block({name: value}, Place.PUBLISH)
            except ENCODING_ERRORS as error:
                raise ValueError(f"the property {name!r:.60} is invalid: {error}") from None
        raise


def is_unchanged(copy: Message, original: Message) -> bool:
    """Return True if a hook has left its *copy* as it was, apart from the mark."""
    return (
        copy.topic_name is original.topic_name
        and copy.payload is original.payload
        and copy.qos is original.qos
        and copy.retain is original.retain
        and copy.client_id is original.client_id
        and copy.expires_at == original.expires_at
        and (copy.properties is original.properties or copy.properties == original.properties)
    )


def adopt_changes(method: HookMethod, copy: Message, original: Message) -> None:
    """Apply a hook's assignments to a message that has not been routed. Raise MqttError for invalid ones."""
    if is_unchanged(copy, original):
        return
    valid = validate_message(method, copy, original.topic_name)
    original.topic_name = valid.topic_name
    original.payload = valid.payload
    original.qos = valid.qos
    original.retain = valid.retain
    original.properties = valid.properties
    original.client_id = valid.client_id
    original.expires_at = valid.expires_at
    original.block = None  # `size` stays, because a session may have reserved that much for a QoS 2 message


def validate_request(method: HookMethod, value: Any) -> SubscribeRequest:
    if value is None:
        raise invalid_result_error(method, value, "SubscribeRequest", "; return True to allow the request")
    request = validate_type(SubscribeRequest, method, value)
    has_valid_options = request.qos in (0, 1, 2) and request.retain_handling in (0, 1, 2)
    if not has_valid_options or not isinstance(request.topic_filter, str):
        raise invalid_result_error(method, request, "SubscribeRequest")
    return request


def validate_auth_step(method: HookMethod, value: Any) -> AuthStep:
    step = validate_type(AuthStep, method, value)
    said: dict[str, Any] = {"authentication_data": step.data, "reason_string": step.reason_string}
    said["user_property"] = list(step.user_properties) or None
    try:
        property_block({name: value for name, value in said.items() if value is not None}, Place.AUTH)
    except (AttributeError, TypeError, ValueError, KeyError) as error:
        raise invalid_result_error(method, step, "AuthStep") from error
    return step


def validate_hold(method: HookMethod, value: Any) -> Hold:
    if asyncio.iscoroutine(value):
        value.close()
    hold = validate_type(Hold, method, value)
    parts: list[Any] = [hold.acknowledgement, hold.reading]
    if not all(part is None or asyncio.isfuture(part) for part in parts):
        raise invalid_result_error(method, hold, "Hold")
    return hold


def combine_futures(one: Future | None, other: Future | None) -> Future | None:
    """Return a future that waits for both optional futures."""
    if one is None or other is None:
        return one or other
    both: Any = asyncio.gather(one, other)
    both.add_done_callback(future_error)  # the publisher may be gone, so mark an error as retrieved
    return both  # type: ignore[no-any-return]


def combine_holds(first: Hold | None, second: Hold | None) -> Hold | None:
    """Return a Hold that waits for both."""
    if first is None or second is None:
        return first or second
    acknowledgement = combine_futures(first.acknowledgement, second.acknowledgement)
    return Hold(acknowledgement, combine_futures(first.reading, second.reading))


def future_error(until: Future) -> MqttError | None:
    """Return the error of a completed future as a MqttError, or None if it succeeded."""
    failure = None if until.cancelled() else until.exception()
    if failure is None and not until.cancelled():
        return None
    if isinstance(failure, MqttError):
        return failure
    return ImplementationSpecificError(f"the future of a hook's Hold failed: {failure or 'it was cancelled'}")

"""Validates the results of hooks, reports their failures and caches publish permissions."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable
from math import isfinite
from typing import Any, Final, TypeVar

from broker.errors import AcknowledgeOnly, ImplementationSpecificError, MqttError, NotAuthorized, ReasonCode
from broker.hook.base import AuthStep, ClientInfo, Hold
from broker.hook.context import HookContexts
from broker.log_limiter import quote
from broker.packet.message import ENCODED_TOPICS, Message
from broker.packet.properties import Place, property_block
from broker.topic.name import check_topic_name

log = logging.getLogger("broker.hook")

T = TypeVar("T")
Future = asyncio.Future[None]

MOST: Final = 16_384  # cached permissions over all connections; the cache is cleared when full
LONGEST: Final = 256  # longest cached topic, in bytes
NONE: Final[set[bytes]] = set()  # shared; never modified


class Method:
    """One hook's handler for one event."""

    __slots__ = ("call", "event", "hook", "transforms", "warned")

    def __init__(self, hook: str, event: str, call: Callable[..., Any], transforms: bool = False) -> None:
        self.hook = hook
        self.event = event
        self.call = call
        self.transforms = transforms  # its result replaces the message
        self.warned = False  # an unexpected result has been logged


def failed(method: Method) -> None:
    log.exception("hook %s failed in %s", method.hook, method.event)


def refusal_of(method: Method) -> ImplementationSpecificError:
    """Log the exception being handled and return the error that refuses the request."""
    failed(method)
    return ImplementationSpecificError(f"hook {method.hook} failed in {method.event}")


def rubbish(method: Method, value: Any, wanted: str) -> ImplementationSpecificError:
    """Log an invalid result and return the error that refuses the request."""
    log.error("%s.%s returned %.200r; expected a valid %s", method.hook, method.event, value, wanted)
    return ImplementationSpecificError(f"{method.hook}.{method.event} did not return a valid {wanted}")


def warn_once(method: Method, value: Any, advice: str) -> None:
    """Log the first unexpected result of *method*. Most values are shown by type: they may hold secrets."""
    if method.warned:
        return
    method.warned = True
    shown = repr(value) if value is None or value is False else f"a value of type {type(value).__name__}"
    log.warning("%s.%s returned %s, %s", method.hook, method.event, shown, advice)


def is_refusal(value: Any) -> bool:
    """Return True for False, an exception, an exception class or a ReasonCode that reports a failure."""
    if isinstance(value, ReasonCode):
        return value >= ReasonCode.UNSPECIFIED_ERROR
    kind = value if isinstance(value, type) else type(value)
    if kind.__name__ in ("bool", "bool_"):  # by name, to include the result of a NumPy comparison
        return not value
    return issubclass(kind, BaseException)


def raise_if_refusal(method: Method, value: Any) -> None:
    """Raise the MqttError that *value* stands for, if it is a refusal."""
    if not is_refusal(value):
        return
    if isinstance(value, MqttError):
        raise value.with_traceback(None)  # the hook may return the same object every time
    text = f"{method.hook}.{method.event} returned {value!r}"
    if isinstance(value, ReasonCode):
        raise MqttError(text, value)
    if value is AcknowledgeOnly:
        raise AcknowledgeOnly(text)
    if isinstance(value, type) and issubclass(value, MqttError):
        raise MqttError(text, value.reason)
    raise NotAuthorized(text)


def check_verdict(method: Method, value: Any) -> None:
    """Check the result of a handler that can only allow or refuse. Raise MqttError if it refuses."""
    if value is None or value is True:
        return
    if isinstance(value, Message):
        warn_once(method, value, "which is ignored; to change a message, return it from on_publish_received")
        return
    raise_if_refusal(method, value)
    warn_once(method, value, "which is ignored, so the request is allowed; return False to refuse it")


def check_notification_result(method: Method, value: Any) -> None:
    """Warn if the handler of a notification tries to refuse."""
    if value is not None and is_refusal(value):
        warn_once(method, value, "which is ignored: this event is a notification and cannot refuse")


def expect(kind: type[T], method: Method, value: Any) -> T:
    """Return *value* if it has the required type. Raise MqttError for a refusal or any other value."""
    if isinstance(value, kind):
        return value
    raise_if_refusal(method, value)
    raise rubbish(method, value, kind.__name__)


def sound_message(method: Method, value: Any) -> Message:
    """Return *value* if it is a Message that can be encoded and stored, and reset its caches.

    Raise MqttError otherwise. An invalid Topic Name gives 0x90, as it does for a client.
    """
    message = expect(Message, method, value)
    payload: Any = message.payload
    qos: Any = message.qos
    retain: Any = message.retain
    expires_at: Any = message.expires_at
    try:
        sound = isinstance(payload, bytes) and isinstance(qos, int) and qos in (0, 1, 2)
        sound = sound and isinstance(retain, int) and retain in (0, 1)
        sound = sound and isinstance(message.client_id, str)
        sound = sound and (expires_at is None or isfinite(expires_at))
        message.client_id.encode()
        property_block(message.properties, Place.PUBLISH)
        check_topic_name(message.topic_name)
    except (AttributeError, TypeError, ValueError, KeyError, OverflowError) as error:
        raise rubbish(method, value, "Message") from error
    if not sound:
        raise rubbish(method, value, "Message")
    message.changed()
    return message


def fields_of(message: Message) -> tuple[Any, ...]:
    """Return a snapshot of the message for `is_unchanged`."""
    return (
        message.topic_name,
        message.payload,
        message.qos,
        message.retain,
        message.client_id,
        message.expires_at,
    )


def is_unchanged(message: Message, before: tuple[Any, ...]) -> bool:
    """Return True if the message has not been modified in place since the snapshot *before*."""
    topic_name, payload, qos, retain, client_id, expires_at = before
    return (
        message.topic_name is topic_name
        and message.payload is payload
        and message.qos is qos
        and message.retain is retain
        and message.client_id is client_id
        and message.expires_at is expires_at
        and (not message.properties if message.block is None else _is_current(message))
    )


def _is_current(message: Message) -> bool:
    """Return True if the cached property block still matches the message's properties."""
    return message.block is not None and message.properties == message.block.travels


def settled(message: Message) -> Message:
    """Discard the cached property block if a hook changed the properties, and return the message."""
    if message.block is not None and not _is_current(message):
        message.block = None
    return message


def sound_step(method: Method, step: AuthStep) -> AuthStep:
    said: dict[str, Any] = {"authentication_data": step.data, "reason_string": step.reason_string}
    said["user_property"] = list(step.user_properties) or None
    try:
        property_block({name: value for name, value in said.items() if value is not None}, Place.AUTH)
    except (AttributeError, TypeError, ValueError, KeyError) as error:
        raise rubbish(method, step, "AuthStep") from error
    return step


def sound_hold(method: Method, hold: Any) -> Hold:
    if asyncio.iscoroutine(hold):
        hold.close()
    parts = parts_of(expect(Hold, method, hold))
    if not all(part is None or asyncio.isfuture(part) for part in parts):
        raise rubbish(method, hold, "Hold")
    return hold  # type: ignore[no-any-return]


def parts_of(hold: Hold) -> tuple[asyncio.Future[None] | None, asyncio.Future[None] | None]:
    return hold.acknowledgement, hold.reading


def both(one: asyncio.Future[None] | None, other: asyncio.Future[None] | None) -> asyncio.Future[None] | None:
    """Return a future that waits for both optional futures."""
    if one is None or other is None:
        return one or other
    both: Any = asyncio.gather(one, other)
    return both  # type: ignore[no-any-return]


def failure_of(until: Future) -> MqttError | None:
    """Return the error of a completed future as a MqttError, or None if it succeeded."""
    failure = None if until.cancelled() else until.exception()
    if failure is None and not until.cancelled():
        return None
    if isinstance(failure, MqttError):
        return failure
    return ImplementationSpecificError(f"the future of a hook's Hold failed: {failure or 'it was cancelled'}")


class Verdicts:
    """Caches the topics that `may_publish` allowed for each connection. Refusals are not cached.

    The fast lane reads the sets directly, so topics are in wire format, including the length prefix.
    Sets are cleared in place because the fast lane may hold a reference.
    """

    __slots__ = ("_allowed", "_contexts", "_count", "_forgotten", "_methods")

    def __init__(self, methods: tuple[Method, ...], contexts: HookContexts) -> None:
        """*methods* are the `may_publish` handlers."""
        self._methods = methods
        self._contexts = contexts
        self._allowed: dict[ClientInfo, set[bytes]] = {}  # holds no empty sets
        self._count = 0  # topics in all sets
        self._forgotten = 0  # number of invalidations

    def __len__(self) -> int:
        """Return the number of cached permissions."""
        return self._count

    def of(self, client: ClientInfo) -> set[bytes]:
        """Return the cached topics of *client*. The caller must not modify the set."""
        return self._allowed.get(client, NONE)

    def check(self, client: ClientInfo, topic_name: str) -> None:
        """Raise MqttError unless the client may publish to the topic. Call the hooks on a cache miss."""
        topic = ENCODED_TOPICS[topic_name]
        if topic in self._allowed.get(client, NONE):
            return
        before = self._forgotten
        self.ask(client, topic_name)
        # If a hook called ask_again, the answers of earlier hooks may be out of date.
        if before == self._forgotten and len(topic) <= LONGEST + 2:
            self._remember(client, topic)

    def ask(self, client: ClientInfo, topic_name: str) -> None:
        """Like `check`, but without reading or updating the cache."""
        for method in self._methods:
            try:
                found = self._contexts.select(client).run(method.call, client, topic_name)
                if inspect.iscoroutine(found):
                    found.close()
                    raise TypeError(f"{method.event} must not return a coroutine: it is not awaited")
            except MqttError:
                raise
            except (Exception, asyncio.CancelledError) as error:  # raised by the hook itself
                raise refusal_of(method) from error
            if found is False:
                raise NotAuthorized(
                    f"{quote(client.client_id)} may not publish to {quote(topic_name)}: "
                    f"{method.hook}.may_publish returned False"
                )
            if found is not True:
                raise_if_refusal(method, found)
                raise rubbish(method, found, "bool")

    def _remember(self, client: ClientInfo, topic: bytes) -> None:
        if self._count >= MOST:
            self.forget_all()
        topics = self._allowed.get(client)
        if topics is None:
            topics = self._allowed[client] = set()
        self._count -= len(topics)
        topics.add(topic)
        self._count += len(topics)

    def forget(self, client: ClientInfo) -> None:
        """Clear the cached permissions of one client."""
        self._forgotten += 1
        topics = self._allowed.pop(client, NONE)
        self._count -= len(topics)
        if topics:
            topics.clear()

    def forget_all(self) -> None:
        """Clear the whole cache."""
        self._forgotten += 1
        for topics in self._allowed.values():
            topics.clear()
        self._allowed.clear()
        self._count = 0

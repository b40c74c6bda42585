"""Records the messages and events of a test broker."""

from __future__ import annotations

import asyncio
import json
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from broker.app.conversion import InvalidValue
from broker.config import Config
from broker.core.drop_reporter import drop_explanations, look_up_drop
from broker.errors import MqttError, ReasonCode
from broker.hook.base import ClientInfo, HookBase, Origin
from broker.packet.message import Message
from broker.packet.packets import SubscribeRequest
from broker.stats import Refusals

T = TypeVar("T")

MAX_SHOWN_CHARACTERS = 120
MAX_SHOWN_LINES = 20


def shorten(value: object) -> str:
    """Return a repr that fits on a line of a report."""
    if isinstance(value, bytes | str):
        rest = f"... (length {len(value)})" if len(value) > MAX_SHOWN_CHARACTERS else ""
        return repr(value[:MAX_SHOWN_CHARACTERS]) + rest
    text = repr(value)
    return text if len(text) <= MAX_SHOWN_CHARACTERS else f"{text[:MAX_SHOWN_CHARACTERS]}..."


def describe_reason(reason: int) -> str:
    return f"{ReasonCode(reason).name.replace('_', ' ').lower()} (0x{reason:02X})"


@dataclass(frozen=True, slots=True)
class RecordedMessage:
    """A message that the test broker accepted.

    Attributes:
        topic_name: The topic that the message was published to.
        payload: The payload, after any changes by hooks.
        qos: The QoS that the publisher used.
        retain: The publisher's RETAIN flag.
        properties: MQTT 5 properties by name, such as `content_type` and `user_property`.
        client_id: The publisher's client ID, or an empty string if a hook published the message.
        will: Whether the message is a client's will.
    """

    topic_name: str
    payload: bytes
    qos: int
    retain: bool
    properties: Mapping[str, Any]
    client_id: str
    will: bool

    @property
    def topic(self) -> str:
        """The same as `topic_name`, under the name that paho-mqtt and aiomqtt use."""
        return self.topic_name

    @property
    def text(self) -> str:
        """The payload decoded as UTF-8."""
        return self.payload.decode()

    def json(self) -> Any:
        """Return the payload parsed as JSON.

        Raises:
            ValueError: If the payload is not JSON.
        """
        return json.loads(self.payload)

    def __str__(self) -> str:
        details = [f"qos {self.qos}"]
        if self.retain:
            details.append("retained")
        if self.client_id:
            details.append(f"{'will of' if self.will else 'from'} {shorten(self.client_id)}")
        return f"{shorten(self.topic_name)} {shorten(self.payload)} ({', '.join(details)})"


@dataclass(frozen=True, slots=True)
class ConnectionEvent:
    """A connection that ended or was refused.

    Attributes:
        client_id: The client ID.
        reason: The MQTT 5 reason code, also for an MQTT 3 client. It is 0 after a normal DISCONNECT.
        text: The cause in words.
    """

    client_id: str
    reason: int
    text: str


class Records(Generic[T]):
    """A list whose items can each satisfy one expectation."""

    def __init__(self) -> None:
        self.items: list[T] = []
        self.claimed: set[int] = set()
        self._first_unclaimed = 0

    def claimer(self, matches: Callable[[T], bool], *, peek: bool = False) -> Callable[[], T | None]:
        """Return a function that finds the oldest unclaimed match, and claims it unless *peek* is set.

        Repeated calls of the function examine only new items.
        """
        while self._first_unclaimed in self.claimed:
            self._first_unclaimed += 1
        position = self._first_unclaimed

        def claim() -> T | None:
            nonlocal position
            for index in range(position, len(self.items)):
                if index not in self.claimed and matches(self.items[index]):
                    if not peek:
                        self.claimed.add(index)
                    return self.items[index]
            position = len(self.items)
            return None

        return claim


class History(HookBase):
    """The hook that records. It makes no decisions, so authentication and permissions are unchanged."""

    def __init__(self, config: Config) -> None:
        self._explanations = drop_explanations(config)
        self.hook_errors: list[tuple[str, BaseException]] = []  # with the name of each method
        self.unfit_messages: list[str] = []  # why each did not reach its handler
        self.refused_connections = Refusals()  # replaced by those of the running broker
        self.changed = asyncio.Event()
        self.from_test: set[int] = set()  # the id() of each message that the test is publishing
        self.clear()

    def clear(self) -> None:
        self.messages: Records[RecordedMessage] = Records()
        self.disconnections: Records[ConnectionEvent] = Records()
        self.refusals: Records[ConnectionEvent] = Records()
        self.test_topics: set[str] = set()  # on which the test itself has published
        self._events: deque[str] = deque(maxlen=MAX_SHOWN_LINES)

    def note(self, event: str) -> None:
        self._events.append(event)
        self.changed.set()

    async def wait_for(self, find: Callable[[], T | None], seconds: float) -> T | None:
        """Call *find* after each change until it has a result or the time is up."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        while (found := find()) is None and loop.time() < deadline:
            self.changed.clear()
            timer = loop.call_at(deadline, self.changed.set)
            try:
                await self.changed.wait()
            finally:
                timer.cancel()
        return found

    def report(self) -> str:
        """Describe the latest messages and events. Any thread may call this."""
        messages = self.messages
        count = len(messages.items)
        first = max(0, count - MAX_SHOWN_LINES)
        shown = f"last {count - first} of {count}" if first else count
        lines = [f"Messages received ({shown}):" if count else "No messages were received."]
        for index in range(first, count):
            mark = " [already matched]" if index in messages.claimed else ""
            lines.append(f"  {messages.items[index]}{mark}")
        if events := self._events.copy():
            lines += ["Latest events:", *(f"  {event}" for event in events)]
        return "\n".join(lines)

    def on_taken(self, client: ClientInfo | None, message: Message, dup: bool, origin: Origin) -> None:
        if origin == "sys" or id(message) in self.from_test:
            return
        self.messages.items.append(
            RecordedMessage(
                message.topic_name,
                message.payload,
                int(message.qos),
                bool(message.retain),
                dict(message.properties),
                message.client_id if client is None else client.client_id,
                origin == "will",
            )
        )
        self.changed.set()

    def on_connack(self, client: ClientInfo, reason: int, session_present: bool) -> None:
        if reason:
            self.refusals.items.append(ConnectionEvent(client.client_id, reason, describe_reason(reason)))
            outcome = f"was refused: {describe_reason(reason)}"
            refusal = self.refused_connections.last_of(client.client_id)
            if refusal is not None and refusal.address == client.address:
                outcome += f": {refusal.text}"
        else:
            outcome = "resumed its session" if session_present else "connected"
        self.note(f"{shorten(client.client_id)} {outcome}")

    async def on_disconnect(self, client: ClientInfo, reason: int, text: str) -> None:
        self.disconnections.items.append(ConnectionEvent(client.client_id, reason, text))
        self.note(f"{shorten(client.client_id)} disconnected: {shorten(text)}")

    def on_subscribed(
        self, client: ClientInfo, request: SubscribeRequest, reason: int, identifier: int
    ) -> None:
        name = shorten(client.client_id)
        if reason < ReasonCode.UNSPECIFIED_ERROR:
            self.note(f"{name} subscribed to {shorten(request.topic_filter)}")
        else:
            self.note(
                f"{name} could not subscribe to {shorten(request.topic_filter)}: {describe_reason(reason)}"
            )

    def on_unsubscribed(self, client: ClientInfo, topic_filter: str, reason: int) -> None:
        if not reason:
            self.note(f"{shorten(client.client_id)} unsubscribed from {shorten(topic_filter)}")

    def on_dropped(self, client_id: str, message: Message | None, reason: str) -> None:
        if look_up_drop(reason).stage == "admission":  # `record_refusal` has noted it with its cause
            return
        topic = "" if message is None else f" on {shorten(message.topic_name)}"
        cause = f": {self._explanations[reason]}" if reason in self._explanations else ""
        self.note(f"a message{topic} to or from {shorten(client_id)} was dropped: {reason}{cause}")

    def record_refusal(self, client_id: str, message: Message, error: MqttError) -> None:
        self.note(
            f"a message on {shorten(message.topic_name)} from {shorten(client_id)} was refused: {error}"
        )

    def record_hook_error(self, method: str, error: BaseException) -> None:
        if isinstance(error, InvalidValue):
            text = f"{method} did not run, because the message does not fit: {error}"
            self.unfit_messages.append(text)
            self.note(text)
            return
        self.hook_errors.append((method, error))
        self.note(f"{method} raised {shorten(error)}")

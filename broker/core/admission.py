"""Decides whether a client may publish a message: its topic and payload, the permissions and the hooks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from broker.config import Config
from broker.core.access import Access
from broker.core.sink import SinkRegistry
from broker.core.source import Source
from broker.errors import AcknowledgeOnly, MqttError, NotAuthorized, PayloadFormatInvalid, TopicNameInvalid
from broker.hook.hooks import Hooks
from broker.packet.message import Message
from broker.packet.packets import NO_PROPERTIES, Properties
from broker.topic.match import match
from broker.topic.name import levels

BRIDGE_STATE_FILTER: Final = "$SYS/broker/connection/+/state"  # a mosquitto bridge reports its state here
CONTROL_PREFIX: Final = "$CONTROL/"  # of the commands for dynamic security, which contain passwords
MAX_UTF8_BYTES_PER_CHARACTER: Final = 4


class Consumed(AcknowledgeOnly):
    """The broker has acted on a PUBLISH itself, so the message is neither routed nor reported as dropped."""


class Admission:
    """The first half of a publish. It changes nothing in the broker, and refusals raise MqttError."""

    def __init__(
        self, config: Config, hooks: Hooks, access: Access, sinks: SinkRegistry, clock: Callable[[], float]
    ) -> None:
        self._limits = config.limits
        self._protocol = config.protocol
        self._hooks = hooks
        self._access = access
        self._sinks = sinks
        self._clock = clock
        # Set by dynamic security. The result raises Consumed, so that no hook or sink sees the command.
        self.take_command: Callable[[Source, Message], Awaitable[Message]] | None = None
        # A topic with at most this many characters cannot exceed either limit.
        self.short_topic_length = min(
            self._limits.maximum_topic_levels - 1,
            self._limits.maximum_topic_bytes // MAX_UTF8_BYTES_PER_CHARACTER,
        )

    def start_expiry(self, message: Message) -> None:
        """Start the message's expiry now, capped by `limits.message_expiry_interval`."""
        maximum = self._limits.message_expiry_interval
        interval = message.properties.get("message_expiry_interval")
        if maximum and (interval is None or interval > maximum):
            interval = maximum
            message.properties = {**message.properties, "message_expiry_interval": maximum}
        if interval is not None:
            message.expires_at = self._clock() + interval

    def admit(
        self,
        source: Source,
        message: Message,
        inspected: Message | Awaitable[Message] | MqttError | None = None,
    ) -> Message | Awaitable[Message]:
        """Check a client's message, and return it as the hooks have changed it.

        *inspected* is the result or error of `Hooks.inspect_publish`, if the fast lane has called it already.
        """
        topic_name = message.topic_name
        if topic_name[0] == "$" or len(topic_name) > self.short_topic_length:
            if self.take_command is not None and topic_name.startswith(CONTROL_PREFIX):
                return self.take_command(source, message)
            self.check_topic(topic_name)
        if message.properties is not NO_PROPERTIES:
            self.check_payload(message.payload, message.properties)
        if not self._hooks.checks_publish:
            return message
        info = source.info
        assert info is not None
        sinks = self._sinks
        if (sinks.watch_ordinary_topics or topic_name[0] == "$") and sinks.stands_for_others(topic_name):
            return self._run_hooks_per_topic(source, message)
        if self._access.permissions is not None:
            self._access.permissions.check(info, topic_name)
        if inspected is None:
            return self._hooks.inspect_publish(info, message) if self._hooks.inspects_publish else message
        if isinstance(inspected, MqttError):
            raise inspected
        return inspected

    async def admit_will(self, source: Source, message: Message) -> Message:
        """Like `admit`, but without cached permissions. The topic and payload were checked at CONNECT."""
        if not self._hooks.checks_publish or source.info is None:
            return message
        if self._sinks.stands_for_others(message.topic_name):
            return await self._run_hooks_per_topic(source, message)
        self._access.check_publish(source, message.topic_name)
        result = self._hooks.inspect_publish(source.info, message)
        return result if isinstance(result, Message) else await result

    async def _run_hooks_per_topic(self, source: Source, message: Message) -> Message:
        assert source.info is not None
        return await self._hooks.on_publish_received(source.info, await self.authorize(source, message))

    async def authorize(self, source: Source, message: Message) -> Message:
        """Ask `may_publish` and `on_publish` about each topic that the message stands for.

        Return the message as the hooks have changed it. One PUBLISH cannot carry several versions, so
        refuse it if the changes differ between the topics.
        """
        info = source.info
        assert info is not None
        result = None
        for topic_name in self._sinks.permission_topics(message.topic_name):
            self._access.check_publish(source, topic_name)
            asked = message.with_(topic_name=topic_name)
            await self._hooks.on_publish(info, asked)
            if asked.topic_name == topic_name:
                asked = asked.with_(topic_name=message.topic_name)
            if result is not None and asked != result:
                raise NotAuthorized("on_publish changes the message differently for the queues that it names")
            result = asked
        return message if result is None else result

    def may_publish(self, source: Source, topic_name: str) -> bool:
        """Return True if the `may_publish` hooks allow each topic that *topic_name* stands for."""
        try:
            for each in self._sinks.permission_topics(topic_name):
                self._access.check_publish(source, each)
        except MqttError:
            return False
        return True

    def check_topic(self, topic_name: str) -> None:
        """Raise TopicNameInvalid if the settings forbid clients to use this well-formed Topic Name."""
        if topic_name[0] == "$" and not self._is_open_to_clients(topic_name):
            raise TopicNameInvalid("topics that begin with $ are reserved (protocol.dollar_topics)")
        if len(topic_name) <= self.short_topic_length:
            return
        max_levels = self._limits.maximum_topic_levels
        if levels(topic_name) > max_levels:
            raise TopicNameInvalid(f"more than {max_levels} topic levels (limits.maximum_topic_levels)")
        max_bytes = self._limits.maximum_topic_bytes
        if len(topic_name.encode()) > max_bytes:
            raise TopicNameInvalid(f"the topic is longer than {max_bytes} bytes (limits.maximum_topic_bytes)")

    def _is_open_to_clients(self, topic_name: str) -> bool:
        if topic_name.startswith(self._protocol.dollar_topics):
            return True
        if topic_name.startswith("$SYS/"):  # stays reserved even if a sink records it
            return match(BRIDGE_STATE_FILTER, topic_name)
        for sink in self._sinks.find(topic_name):  # noqa: SIM110  a generator costs more than the checks
            if sink.opens_to_clients(topic_name):
                return True
        return False

    def check_payload(self, payload: bytes, properties: Properties, name: str = "payload") -> None:
        """Raise PayloadFormatInvalid if the payload is declared as UTF-8 but is not."""
        if properties.get("payload_format_indicator") != 1 or not self._protocol.validate_payload_format:
            return
        try:
            payload.decode()
        except UnicodeDecodeError:
            raise PayloadFormatInvalid(
                f"the {name} is not UTF-8 (protocol.validate_payload_format)"
            ) from None

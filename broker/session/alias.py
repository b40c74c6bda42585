"""Topic Aliases in both directions [MQTT5 3.3.2.3.4]. They belong to one connection and are never stored."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from broker.errors import ProtocolError, TopicAliasInvalid
from broker.packet.packets import Publish
from broker.store.budget import ByteBudget

MAX_ALIASED_TOPIC_CHARS: Final = 1024  # limits the memory that outbound aliases keep alive


class InboundAliases:
    """The aliases that a client has defined. Their topic names count toward the memory budget."""

    __slots__ = ("_budget", "_maximum", "names")

    def __init__(self, maximum: int, budget: ByteBudget) -> None:
        self._maximum = maximum
        self._budget = budget
        self.names: dict[int, str] = {}

    def resolve(self, packet: Publish) -> str:
        """Return the packet's topic name. An alias it defines stays, even if the message is refused later.

        Raise TopicAliasInvalid if the alias is out of range, ProtocolError if it is undefined, and
        QuotaExceeded if there is no memory for it.
        """
        alias = packet.properties.get("topic_alias")
        if alias is None:
            return packet.topic_name
        if not 1 <= alias <= self._maximum:
            raise TopicAliasInvalid(f"topic alias {alias} is not in 1..{self._maximum}")
        if packet.topic_name:
            self._define(alias, packet.topic_name)
            return packet.topic_name
        topic_name = self.names.get(alias)
        if topic_name is None:
            raise ProtocolError(f"topic alias {alias} has no mapping on this connection")
        return topic_name

    def _define(self, alias: int, topic_name: str) -> None:
        growth = len(topic_name) - len(self.names.get(alias, ""))
        if growth > 0 and not self._budget.has_room(growth):
            raise self._budget.limit_error()
        self._budget.reserve(growth)
        self.names[alias] = topic_name

    def clear(self) -> None:
        """Remove all aliases and release their memory."""
        self._budget.release(sum(map(len, self.names.values())))
        self.names.clear()


class OutboundAliases:
    """The aliases that the broker defines for a client. At *maximum*, the least recently used is reused.

    `find` proposes an alias and `commit` defines it. A packet that is dropped in between therefore
    leaves no definition that the client never saw.
    """

    __slots__ = ("_aliases", "_maximum")

    def __init__(self, maximum: int) -> None:
        self._maximum = maximum
        self._aliases: OrderedDict[str, int] = OrderedDict()

    def find(self, topic_name: str) -> tuple[int, bool]:
        """Return the alias to use, or 0, and whether the packet must also carry the topic name."""
        alias = self._aliases.get(topic_name)
        if alias is not None:
            return alias, False
        if len(topic_name) > MAX_ALIASED_TOPIC_CHARS:
            return 0, True
        if len(self._aliases) < self._maximum:
            return len(self._aliases) + 1, True
        return next(iter(self._aliases.values())), True

    def name_of(self, alias: int) -> str:
        """Return the topic name for which an alias stands, or an empty string."""
        return next((name for name, each in reversed(self._aliases.items()) if each == alias), "")

    def commit(self, topic_name: str, alias: int) -> None:
        """Record that a packet with this alias is being sent."""
        if topic_name not in self._aliases and len(self._aliases) >= self._maximum:
            self._aliases.popitem(last=False)
        self._aliases[topic_name] = alias
        self._aliases.move_to_end(topic_name)


def encode_aliased(
    encode: Callable[..., bytes], topic_name: str, aliases: OutboundAliases | None, maximum_size: int | None
) -> bytes | None:
    """Encode a PUBLISH, with an alias if possible. Return None if it exceeds *maximum_size* bytes.

    *encode* takes the optional keyword arguments `topic_alias` and `with_topic`.
    """
    alias, with_topic = (0, True) if aliases is None else aliases.find(topic_name)
    data = encode(topic_alias=alias, with_topic=with_topic)
    if alias and with_topic and maximum_size is not None and len(data) > maximum_size:
        # Defining an alias is optional, and the packet may fit without it.
        alias = 0
        data = encode()
    if maximum_size is not None and len(data) > maximum_size:
        return None
    if alias and aliases is not None:
        aliases.commit(topic_name, alias)
    return data

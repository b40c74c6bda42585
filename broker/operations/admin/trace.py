"""Collects the packets of one client or topic for `pybroker ctl trace`, for as long as it keeps asking."""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from broker.core.source import Source
from broker.core.state import Core
from broker.hook.login import is_known_user
from broker.mqtt.client import Client
from broker.mqtt.packet_text import describe_packet, describe_payload
from broker.mqtt.refusal import describe
from broker.mqtt.server import MqttServer
from broker.mqtt.tracing import Trace, Tracer
from broker.operations.admin.openapi import BOOLEAN, NUMBER, STRING, array, record
from broker.operations.admin.routing import API, Field, Json, route
from broker.packet.message import Message
from broker.packet.packets import (
    Connack,
    Connect,
    Packet,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    Unsuback,
    Unsubscribe,
)
from broker.runtime.diagnostics import quote
from broker.runtime.unix_time import unix_time
from broker.topic.match import match
from broker.topic.name import check_topic_filter, has_wildcard, split_share
from broker.transport.http11 import HttpError

LIFETIME_SECONDS = 10  # after the last request
MAX_TRACES = 8
EVENTS_PER_REQUEST = 2000  # then the trace pauses until the next request, which bounds its cost
MAX_EXCHANGES = 1000  # per connection
MAX_NAME_CHARACTERS = 256
PAYLOAD_BYTES = 100

EVENT = record(
    time=NUMBER,
    client_id=STRING,
    kind={**STRING, "enum": ["received", "sent", "published", "dropped", "closed"]},
    text=STRING,
)


@dataclass(slots=True)
class TracedConnection:
    """What a trace knows about one connection."""

    client_id: str
    # The followed exchanges that are unfinished, by whether the client began them and by Packet Identifier.
    exchanges: set[tuple[bool, int]] = field(default_factory=set)


class LiveTrace(Trace):
    """Follows a ClientID, a Topic Filter, or the topics of that filter for that client."""

    def __init__(self, core: Core, client_id: str, topic_filter: str, pause: Callable[[Trace], None]) -> None:
        self._wall = partial(unix_time, core.store_time)
        self._explain_drop = core.publishing.drop_reporter.explain
        self._client_id = client_id
        self._filter = topic_filter
        self._pause = pause
        # Every matching Topic Name contains this.
        self._literal = max(re.split(r"/?[+#]/?", topic_filter), key=len).encode()
        self._connections: dict[Client, TracedConnection] = {}
        self.has_topics = not client_id
        self.events: list[Json] = []
        self.ends_at = 0.0

    @property
    def is_full(self) -> bool:
        return len(self.events) >= EVENTS_PER_REQUEST

    def follows_client(self, client: Client) -> bool:
        if self._client_id:
            return client.client_id == self._client_id or client in self._connections
        return client in self._connections

    def follows_topic(self, topic_name: str) -> bool:
        return self.has_topics and match(self._filter, topic_name)

    def may_follow_output(self, client: Client, data: bytes) -> bool:
        if self.follows_client(client):
            return True
        return self.has_topics and (self._literal in data or client.optional.outbound_aliases is not None)

    def on_packet(self, client: Client, packet: Packet, is_incoming: bool) -> None:
        client_id = client.client_id
        if isinstance(packet, Connect):
            client_id = packet.client_id
        if self._client_id not in ("", client_id) and client not in self._connections:
            return
        if isinstance(packet, Publish) and not packet.topic_name:
            packet = _with_topic_name(client, packet, is_incoming)
        if not self._filter:
            if client not in self._connections:
                self.add_closed()
                self._connections[client] = TracedConnection(client_id)
            client_id = self._connections[client].client_id
        elif not self._concerns_topic(client, packet, is_incoming):
            return
        text = describe_packet(packet, PAYLOAD_BYTES)
        if isinstance(packet, Connect):
            text += f" address={client.peer.address}"
        elif isinstance(packet, Connack) and (user_name := _checked_user_name(client, packet)) is not None:
            text += f" user={quote(user_name)}"
        self._add(client_id, "received" if is_incoming else "sent", text)

    def _concerns_topic(self, client: Client, packet: Packet, is_incoming: bool) -> bool:
        """Return True for a packet that names a followed topic, or that acknowledges such a packet."""
        if isinstance(packet, Publish):
            is_followed = match(self._filter, packet.topic_name)
        elif isinstance(packet, Subscribe):
            is_followed = any(self._overlaps(each.topic_filter) for each in packet.requests)
        elif isinstance(packet, Unsubscribe):
            is_followed = any(map(self._overlaps, packet.topic_filters))
        elif isinstance(packet, Puback | Pubrec | Pubrel | Pubcomp | Suback | Unsuback):
            return self._continues_exchange(client, packet, is_incoming)
        else:
            return False
        if is_followed and packet.packet_id:
            exchanges = self._connections.setdefault(client, TracedConnection(client.client_id)).exchanges
            if len(exchanges) < MAX_EXCHANGES:
                exchanges.add((is_incoming, packet.packet_id))
        return is_followed

    def _continues_exchange(
        self,
        client: Client,
        packet: Puback | Pubrec | Pubrel | Pubcomp | Suback | Unsuback,
        is_incoming: bool,
    ) -> bool:
        connection = self._connections.get(client)
        key = (is_incoming == isinstance(packet, Pubrel), packet.packet_id)
        if connection is None or key not in connection.exchanges:
            return False
        if not isinstance(packet, Pubrec | Pubrel) or packet.reason_code >= 0x80:
            connection.exchanges.remove(key)
            if not connection.exchanges:
                del self._connections[client]
        return True

    def _overlaps(self, topic_filter: str) -> bool:
        """Return True if some topic matches both *topic_filter* and the followed filter."""
        topic_filter = split_share(topic_filter)[1]
        if not has_wildcard(self._filter):
            return match(topic_filter, self._filter)
        own = self._filter.split("/")
        other = topic_filter.split("/")
        for first, second in zip(own, other, strict=False):
            if "#" in (first, second):
                return True
            if first != second and "+" not in (first, second):
                return False
        return own[len(other) :] in ([], ["#"]) and other[len(own) :] in ([], ["#"])

    def on_message(self, source: Source, message: Message) -> None:
        if self.follows_topic(message.topic_name):
            payload = describe_payload(message.payload, PAYLOAD_BYTES)
            text = f"{quote(message.topic_name)} qos={message.qos} {payload}"
            self._add(source.client_id or f"${source.origin}", "published", text)

    def on_drop(self, client_id: str, message: Message | None, reason: str) -> None:
        topic_name = "" if message is None else message.topic_name
        if self._client_id in ("", client_id) and (not self._filter or match(self._filter, topic_name)):
            self._add(client_id, "dropped", f"{quote(topic_name)}: {self._explain_drop(reason)}")

    def add_closed(self) -> None:
        """Report and forget the connections that have ended."""
        for client, connection in tuple(self._connections.items()):
            if client.close_reason is not None and client.output.closed:
                del self._connections[client]
                self._add(connection.client_id, "closed", describe(client.close_reason))

    def _add(self, client_id: str, kind: str, text: str) -> None:
        if self.is_full:
            return
        client_id = client_id[:MAX_NAME_CHARACTERS]
        self.events.append({"time": self._wall(), "client_id": client_id, "kind": kind, "text": text})
        if len(self.events) == EVENTS_PER_REQUEST:
            self._pause(self)
            if self._filter:
                self._connections.clear()  # their acknowledgements will be missed


def _checked_user_name(client: Client, connack: Connack) -> str | None:
    """Return the User Name of a client that is accepted, or that is refused although its user exists."""
    info = client.cached_info
    is_known = info is not None and is_known_user(info.login, info.attributes)
    return client.user_name if is_known or not connack.reason_code else None


def _with_topic_name(client: Client, packet: Publish, is_incoming: bool) -> Publish:
    """Return the packet with the Topic Name for which its alias stands now."""
    alias = packet.properties.get("topic_alias", 0)
    inbound = client.optional.inbound_aliases
    outbound = client.optional.outbound_aliases
    topic_name = ""
    if is_incoming and inbound is not None:
        topic_name = inbound.names.get(alias, "")
    elif not is_incoming and outbound is not None:
        topic_name = outbound.name_of(alias)
    return Publish(
        topic_name, packet.payload, packet.qos, packet.retain, packet.dup, packet.packet_id, packet.properties
    )


class TraceRoutes:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._traces: dict[str, LiveTrace] = {}

    @property
    def _tracer(self) -> Tracer:
        return next(each for each in self._core.services if isinstance(each, MqttServer)).tracer

    @route(
        "POST",
        f"{API}/traces",
        record(id=STRING),
        Field("client", "The client ID to follow.", ""),
        Field("topic", "The topic filter to follow.", ""),
        scope="node",
    )
    async def start_trace(self, client: str, topic: str) -> Json:
        """Begin to collect MQTT packets. The trace ends ten seconds after it was last read."""
        if not (client or topic):
            raise HttpError(400, "client or topic is required")
        if topic:
            check_topic_filter(topic)
        if len(self._traces) >= MAX_TRACES:
            raise HttpError(409, f"{MAX_TRACES} traces are running; end one of them")
        tracer = self._tracer
        trace = LiveTrace(self._core, client, split_share(topic)[1], tracer.remove)
        trace.ends_at = self._core.clock() + LIFETIME_SECONDS
        trace_id = secrets.token_hex(8)
        self._traces[trace_id] = trace
        self._core.drop_observers.append(trace.on_drop)
        tracer.add(trace)
        return {"id": trace_id}

    @route("GET", API + "/traces/{id}", record(events=array(EVENT), incomplete=BOOLEAN), scope="node")
    async def read_trace(self, id: str) -> Json:
        """Return the events since the previous request. With `incomplete`, later ones were missed."""
        trace = self._require(id)
        trace.add_closed()
        result = {"events": trace.events, "incomplete": trace.is_full}
        trace.events = []
        trace.ends_at = self._core.clock() + LIFETIME_SECONDS
        self._tracer.add(trace)
        return result

    @route("DELETE", API + "/traces/{id}", scope="node")
    async def end_trace(self, id: str) -> None:
        """End a trace now."""
        self._require(id)
        self._end(id)

    def sweep(self, now: float) -> None:
        for trace_id, trace in tuple(self._traces.items()):
            if trace.ends_at <= now:
                self._end(trace_id)

    def _require(self, trace_id: str) -> LiveTrace:
        if trace_id not in self._traces:
            raise HttpError(404, f"the trace has ended, because it was not read for {LIFETIME_SECONDS} s")
        return self._traces[trace_id]

    def _end(self, trace_id: str) -> None:
        trace = self._traces.pop(trace_id)
        self._core.drop_observers.remove(trace.on_drop)
        self._tracer.remove(trace)

"""Shows the packets of chosen clients and topics to observers.

Incoming packets are seen after decoding, so a traced client or topic leaves the fast lane while the others
stay in it. Outgoing packets are decoded again from the bytes that go to the socket. The Tracer replaces
callbacks in the `ClientContext` while it has traces, and puts the originals back afterwards.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Iterator
from typing import Any

from broker.core.receipt import UNMATCHED, Receipt
from broker.core.sink import SinkRegistry, TopicSink
from broker.core.source import Source
from broker.mqtt.client import Client, ClientContext, no_fast_lane
from broker.packet.enums import Version
from broker.packet.message import Message
from broker.packet.packets import Packet
from broker.packet.reader import PacketReader
from broker.runtime.diagnostics import quote
from broker.transport.base import Octets

log = logging.getLogger("broker.client")


class Trace:
    """An observer of packets. The answers of `follows_topic` must not change."""

    has_topics = False  # True if `follows_topic` can return True

    def follows_client(self, client: Client) -> bool:
        """Return True to see every packet of this client."""
        return False

    def follows_topic(self, topic_name: str) -> bool:
        """Return True to see the incoming messages on this topic."""
        return False

    def may_follow_output(self, client: Client, data: bytes) -> bool:
        """Return False if these encoded packets are not worth decoding."""
        return self.follows_client(client)

    def on_packet(self, client: Client, packet: Packet, is_incoming: bool) -> None:
        """Receive a packet. Those that the trace did not ask for arrive too."""

    def on_message(self, source: Source, message: Message) -> None:
        """Receive a message that did not come from an MQTT client."""


class Tracer(TopicSink):
    retries_release = True  # it stores nothing

    def __init__(self, context: ClientContext, sinks: SinkRegistry) -> None:
        self._context = context
        self._sinks = sinks
        self._dispatch = context.dispatch
        self._fast_lane = context.fast_lane
        self._traces: tuple[Trace, ...] = ()
        sinks.add(self, first=True)

    def add(self, trace: Trace) -> None:
        if trace not in self._traces:
            self._traces += (trace,)
            self._update()

    def remove(self, trace: Trace) -> None:
        if trace in self._traces:
            self._traces = tuple(each for each in self._traces if each is not trace)
            self._update()

    def _update(self) -> None:
        context = self._context
        traces = self._traces
        context.dispatch = self._trace_input if traces else self._dispatch
        context.on_write = self._trace_output if traces else None
        if self._fast_lane is not no_fast_lane:
            context.fast_lane = self._fast_lane_for_others if traces else self._fast_lane
        self.watches_ordinary_topics = any(each.has_topics for each in traces)
        self._sinks.invalidate()

    def _fast_lane_for_others(self, client: Client, data: bytes) -> bytes:
        for trace in self._traces:
            if trace.follows_client(client):
                return data
        return self._fast_lane(client, data)

    def _trace_input(self, client: Client, packet: Packet) -> Awaitable[None] | None:
        for trace in self._traces:
            trace.on_packet(client, packet, True)
        return self._dispatch(client, packet)

    def _trace_output(self, client: Any, octets: Octets) -> None:
        data = bytes(octets)
        traces = [each for each in self._traces if each.may_follow_output(client, data)]
        if traces:
            for packet in _decode_output(client, data):
                for trace in traces:
                    trace.on_packet(client, packet, False)

    # ---- the sink, which keeps the followed topics out of the fast lane

    def handles(self, topic_name: str) -> bool:
        return any(each.follows_topic(topic_name) for each in self._traces)

    def opens_to_clients(self, topic_name: str) -> bool:
        return False

    def write(self, source: Source, message: Message) -> tuple[Message | None, Receipt]:
        if not isinstance(source, Client):
            for trace in self._traces:
                trace.on_message(source, message)
        return message, UNMATCHED


def _decode_output(client: Client, data: bytes) -> Iterator[Packet]:
    reader = PacketReader(strict=False, from_client=False)
    is_v3_connack = data[:2] == b"\x20\x02"  # a client that is refused early has no version yet
    reader.version = min(client.version, Version.MQTT_3_1_1) if is_v3_connack else client.version
    for packets in reader.parts(data):
        yield from packets
    if reader.error is not None:
        log.debug("cannot trace a packet to %s: %s", quote(client.client_id), reader.error)

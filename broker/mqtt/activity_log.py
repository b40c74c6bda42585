"""Writes the lines that `log.packets` and `log.subscriptions` ask for."""

from __future__ import annotations

import logging

from broker.hook.base import ClientInfo, HookBase
from broker.mqtt.client import Client
from broker.mqtt.packet_text import describe_packet
from broker.mqtt.tracing import Trace
from broker.packet.packets import Connect, Packet, SubscribeRequest
from broker.runtime.diagnostics import quote

packet_log = logging.getLogger("broker.packet")
subscription_log = logging.getLogger("broker.subscription")


class PacketLog(Trace):
    """Logs every MQTT packet, without its payload."""

    def follows_client(self, client: Client) -> bool:
        return True

    def on_packet(self, client: Client, packet: Packet, is_incoming: bool) -> None:
        client_id = packet.client_id if isinstance(packet, Connect) else client.client_id
        direction = "received from" if is_incoming else "sent to"
        packet_log.info("%s %s: %s", direction, quote(client_id), describe_packet(packet))


class SubscriptionLog(HookBase):
    """Logs the filters that clients add and remove. Refused filters are logged where they are refused."""

    def on_subscribed(
        self, client: ClientInfo, request: SubscribeRequest, reason: int, identifier: int
    ) -> None:
        if reason <= 2:
            topic_filter = quote(request.topic_filter)
            subscription_log.info(
                "%s subscribed to %s at QoS %d", quote(client.client_id), topic_filter, reason
            )

    def on_unsubscribed(self, client: ClientInfo, topic_filter: str, reason: int) -> None:
        if reason == 0:
            subscription_log.info("%s unsubscribed from %s", quote(client.client_id), quote(topic_filter))

"""PUBACK, PUBREC, PUBREL and PUBCOMP from a client [MQTT5 3.4-3.7, 4.3]."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Final

from broker.core.receipt import Receipt
from broker.errors import MqttError, ReasonCode
from broker.hook.cancellation import finishing_step
from broker.mqtt.client import Client
from broker.mqtt.handlers.publish import PUBCOMP, acknowledge, pause_reading
from broker.mqtt.state import MqttState
from broker.packet.enums import PacketType, Version
from broker.packet.message import Message
from broker.packet.packets import Puback, Pubcomp, Pubrec, Pubrel
from broker.session import sending
from broker.session.delivery import DeliveryState
from broker.session.directory import SessionDirectory

PUBREL: Final = 0x62  # the packet's first byte
PUBACK_TYPE: Final = PacketType.PUBACK  # looking up an enum member is slow on Python 3.11
# A client that has had only this many messages frees its in-flight table at once. Others wait for the sweep.
IDLE_CLIENT_MESSAGES: Final = 8


def handle_puback(core: MqttState, client: Client, packet: Puback) -> None:
    """Complete a QoS 1 delivery, whatever the Reason Code [MQTT-4.4.0-2]. Ignore an unknown identifier."""
    session = client.session
    assert session is not None
    run = session.inflight.qos1_runs
    if run is not None and run.first_packet_id == packet.packet_id:  # in order, so no run has to be expanded
        session.complete_qos1_run(1)
        sending.send_pending(session)
    else:
        delivery = session.acknowledge(packet.packet_id, PUBACK_TYPE, packet.reason_code, packet.properties)
        if delivery is not None and core.hooks.on_acknowledged.is_handled:
            core.hooks.on_acknowledged(client.client_id, delivery.message, 1, packet.reason_code)
    if session.inflight.last_packet_id <= IDLE_CLIENT_MESSAGES:
        session.release_empty_inflight()
    if client.output.backpressure.retained_feeds:
        client.output.resume_retained_feeds()
    if session.state_recorder is not None:
        core.journal.close_if_delivered()


def handle_pubrec(core: MqttState, client: Client, packet: Pubrec) -> None:
    """Send PUBREL, or end the delivery if the client has refused it [MQTT-4.3.3-4]."""
    assert client.session is not None
    changes = core.journal.change_count
    delivery = client.session.acknowledge(
        packet.packet_id, PacketType.PUBREC, packet.reason_code, packet.properties
    )
    if delivery is None:
        if packet.reason_code < 0x80:  # a failure ends the flow, so the client expects no PUBREL
            _answer_unknown_id(core, client, Pubrel, packet.packet_id, PUBREL)
    elif delivery.state is DeliveryState.WAIT_PUBCOMP:
        # PUBREL lets the client forget the identifier, so the new state must be stored first.
        batch = core.journal.require_commit(changes, delivery.message.topic_name)
        client.send_success_ack(PUBREL, packet.packet_id, batch)
    elif core.hooks.on_acknowledged.is_handled:
        core.hooks.on_acknowledged(client.client_id, delivery.message, 2, packet.reason_code)
    client.output.resume_retained_feeds()


def handle_pubrel(core: MqttState, client: Client, packet: Pubrel) -> Awaitable[None] | None:
    """Route the held message and send PUBCOMP [MQTT-4.3.3-11].

    If that fails, the message stays held and the connection closes, so that the client repeats its PUBREL.
    """
    session = client.session
    assert session is not None
    message = session.inflight.held.get(packet.packet_id)
    if message is None:
        _answer_unknown_id(core, client, Pubcomp, packet.packet_id, PUBCOMP)
        return None
    directory = core.sessions.directory
    if directory.held_id(session, packet.packet_id):
        return _release_once(core, directory, client, message, packet.packet_id)
    result = core.publishing.release(client, message, session, packet.packet_id)
    if isinstance(result, Receipt):
        return _send_pubcomp(client, packet.packet_id, result)
    return _finish_release(client, packet.packet_id, result)


async def _release_once(
    core: MqttState, directory: SessionDirectory, client: Client, message: Message, packet_id: int
) -> None:
    """Release a message in a cluster: store it, then save the session without it, then send PUBCOMP."""
    session = client.session
    assert session is not None
    result = core.publishing.release(
        client, message, session, packet_id, directory.held_id(session, packet_id)
    )
    with finishing_step():
        receipt = result if isinstance(result, Receipt) else await result
    stored = None if receipt.hold is None else receipt.hold.acknowledgement
    if stored is not None and core.sinks.find(message.topic_name):
        directory.save_after(session, stored)  # by itself, the save waits only for the cluster's log
    batch = core.journal.pending_batch
    saved = Receipt(
        receipt.matched, batch, receipt.hold, receipt.properties, receipt.message, receipt.throttle
    )
    pending = _send_pubcomp(client, packet_id, saved)
    if pending is not None:
        await pending


async def _finish_release(client: Client, packet_id: int, result: Awaitable[Receipt]) -> None:
    with finishing_step():
        receipt = await result
    pending = _send_pubcomp(client, packet_id, receipt)
    if pending is not None:
        await pending


def _send_pubcomp(client: Client, packet_id: int, receipt: Receipt) -> Awaitable[None] | None:
    if client.optional.inbound_qos2_ids is not None:
        client.optional.inbound_qos2_ids.discard(packet_id)
    acknowledge(client, PUBCOMP, packet_id, receipt)
    client.output.resume_retained_feeds()
    return None if receipt.hold is None else pause_reading(receipt)


def handle_pubcomp(core: MqttState, client: Client, packet: Pubcomp) -> None:
    """Complete a QoS 2 delivery. Ignore an unknown identifier."""
    assert client.session is not None
    delivery = client.session.acknowledge(packet.packet_id, PacketType.PUBCOMP, packet.reason_code)
    if delivery is not None and core.hooks.on_acknowledged.is_handled:
        core.hooks.on_acknowledged(client.client_id, delivery.message, 2, packet.reason_code)
    client.output.resume_retained_feeds()


def _answer_unknown_id(
    core: MqttState, client: Client, ack_type: type[Pubrel] | type[Pubcomp], packet_id: int, first_byte: int
) -> None:
    """Reply with 0x92, or with a plain acknowledgement in 3.x [MQTT5 3.6.2.1, 3.7.2.1].

    The reply waits for the journal, because the change that freed the identifier may not be stored yet.
    """
    batch = core.journal.pending_batch
    if client.version is Version.MQTT_5:
        error = MqttError("packet identifier not found", ReasonCode.PACKET_IDENTIFIER_NOT_FOUND)
        client.send_ack(ack_type(packet_id, error.reason, client.error_properties(error)), batch)
    else:
        client.send_success_ack(first_byte, packet_id, batch)

"""PUBACK, PUBREC, PUBREL, PUBCOMP [MQTT5 3.4-3.7, 4.3]."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Final

from broker.core.state import Core
from broker.errors import MqttError, ReasonCode
from broker.mqtt.client import Client
from broker.mqtt.handlers.publish import slow_down
from broker.packet.enums import PacketType, Version
from broker.packet.message import NEVER_ROUTED, Message
from broker.packet.packets import Puback, Pubcomp, Pubrec, Pubrel
from broker.session.delivery import DeliveryState
from broker.session.session import Session

PUBREL: Final = 0x62  # first bytes
PUBCOMP: Final = 0x70


def handle_puback(core: Core, client: Client, packet: Puback) -> None:
    """PUBACK: the QoS 1 message is done, whatever the code says [MQTT-4.4.0-2]. Unknown: ignored."""
    assert client.session is not None
    delivery = client.session.acknowledge(packet.packet_id, PacketType.PUBACK, packet.reason_code)
    if delivery is not None and core.hooks.has_on_acknowledged:
        core.hooks.on_acknowledged(client.client_id, delivery.message, 1, packet.reason_code)
    client.resume_retained_feeds()


def handle_pubrec(core: Core, client: Client, packet: Pubrec) -> None:
    """PUBREC: PUBREL, or the end of the flow for 0x80 and above [MQTT-4.3.3-4]."""
    assert client.session is not None
    before = core.journal.change_count
    delivery = client.session.acknowledge(packet.packet_id, PacketType.PUBREC, packet.reason_code)
    if delivery is None:
        if packet.reason_code < 0x80:  # a failure ends the flow, so the client expects no PUBREL
            _answer_unknown(core, client, Pubrel, packet.packet_id, PUBREL)
    elif delivery.state is DeliveryState.WAIT_PUBCOMP:  # from PUBREL on the client may forget the identifier
        after = core.journal.require_commit(before, delivery.message.topic_name)
        client.send_success_ack(PUBREL, packet.packet_id, after)
    elif core.hooks.has_on_acknowledged:  # it was refused
        core.hooks.on_acknowledged(client.client_id, delivery.message, 2, packet.reason_code)
    client.resume_retained_feeds()


def handle_pubrel(core: Core, client: Client, packet: Pubrel) -> Awaitable[None] | None:
    """PUBREL: the held message is routed now, and PUBCOMP says so [MQTT-4.3.3-11].

    If storing or routing fails the message stays held and the connection ends: the client repeats PUBREL.
    """
    session = client.session
    assert session is not None
    message = session.inflight.get_held(packet.packet_id)
    if message is None:
        _answer_unknown(core, client, Pubcomp, packet.packet_id, PUBCOMP)
        return None
    expired = message.expires_at is not None and message.expires_at < core.clock()
    before = core.journal.change_count
    if message.retain and not expired:
        if core.hooks.has_store_retained:
            return _store_by_hook(core, client, session, packet.packet_id, message, before)
        core.router.retain_builtin(message, owned=True)
    return _let_go(core, client, session, packet.packet_id, message, before, expired)


async def _store_by_hook(
    core: Core, client: Client, session: Session, packet_id: int, message: Message, before: int
) -> None:
    """A hook stores what is retained, and may wait."""
    await core.router.retain(message, owned=True)
    paused = _let_go(core, client, session, packet_id, message, before, False)
    if paused is not None:
        await paused


def _let_go(
    core: Core,
    client: Client,
    session: Session,
    packet_id: int,
    message: Message,
    before: int,
    expired: bool,
) -> Awaitable[None] | None:
    """Route *message*, which nobody holds any more, and answer; *before* is from when PUBREL came."""
    session.release_held(packet_id)
    if expired:  # the flow goes on, the message does not [MQTT-4.3.3-13]
        if (message.expires_at or 0.0) > NEVER_ROUTED / 2:  # what a hook has seen to was counted at PUBLISH
            core.dropped(client.client_id, message, "expired")
    else:
        _route_held(core, message, core.journal.require_commit(before, message.topic_name))
    paused = slow_down(core, client) if core.flow.overflowed and not expired else None
    if client.optional.inbound_qos2_ids is not None:
        client.optional.inbound_qos2_ids.discard(packet_id)
    client.send_success_ack(PUBCOMP, packet_id, core.journal.require_commit(before, message.topic_name))
    client.resume_retained_feeds()
    return paused


def _route_held(core: Core, message: Message, after: int) -> None:
    """Nobody sees *message* before the store knows that it is held no more.

    Else a crash would make the client repeat its PUBREL, and us route the message once more.
    """
    core.journal.delivery_gate_batch = after
    try:
        core.router.route(message)
    finally:
        core.journal.delivery_gate_batch = 0


def handle_pubcomp(core: Core, client: Client, packet: Pubcomp) -> None:
    """PUBCOMP: the QoS 2 message is done. Unknown: ignored."""
    assert client.session is not None
    delivery = client.session.acknowledge(packet.packet_id, PacketType.PUBCOMP, packet.reason_code)
    if delivery is not None and core.hooks.has_on_acknowledged:
        core.hooks.on_acknowledged(client.client_id, delivery.message, 2, packet.reason_code)
    client.resume_retained_feeds()


def _answer_unknown(
    core: Core, client: Client, answer: type[Pubrel] | type[Pubcomp], packet_id: int, first_byte: int
) -> None:
    """Nobody holds this identifier: 0x92, which 3.x cannot say [MQTT5 3.6.2.1, 3.7.2.1].

    What it stood for may be on its way to the disk, and the answer must not come before it.
    """
    after = core.journal.pending_batch
    if client.version is Version.MQTT_5:
        unknown = MqttError("packet identifier not found", ReasonCode.PACKET_IDENTIFIER_NOT_FOUND)
        client.send_ack(answer(packet_id, unknown.reason, client.error_properties(unknown)), after)
    else:
        client.send_success_ack(first_byte, packet_id, after)

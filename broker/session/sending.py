"""Sends a session's waiting messages as its client can take them: resends first, then the backlog."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from broker.errors import ReasonCode
from broker.packet.packets import NO_PROPERTIES, Pubrel
from broker.session import room
from broker.session.backlog import Backlog
from broker.session.context import SessionClient, SessionRecorder
from broker.session.delivery import DONE, WAIT_PUBCOMP, Delivery
from broker.session.live_queue import LiveQueue
from broker.session.runs.memory import QueuedRun
from broker.store.budget import SMALL_MESSAGE_BYTES

if TYPE_CHECKING:
    from broker.session.session import Session


def send_pending(session: Session) -> None:
    """Send as much as the client can take."""
    backlog = session.backlog
    if backlog is not None and backlog.live is not None:
        if _starts_turn_of_jobs(session, backlog.live):
            return
        _send_live_first(session, backlog, backlog.live)
    if session.inflight.resend:
        _resend(session)
    if backlog is not None:
        send_backlog(session, backlog)
        while backlog.live is not None and _send_next_live(session, backlog, backlog.live):
            pass
        backlog.refill()
    if session.optional.source is not None:
        session.optional.source.resume()


def _starts_turn_of_jobs(session: Session, live: LiveQueue) -> bool:
    """Let jobs go first at every other chance, or the live queue would always fill the socket before them."""
    source = session.optional.source
    if source is None or not live.entries or not session.can_send:
        return False
    live.had_jobs_first = not live.had_jobs_first
    if live.had_jobs_first:
        source.resume()  # it sends in a later callback, so all else follows that one
        asyncio.get_running_loop().call_soon(send_pending, session)
    return live.had_jobs_first


def _send_live_first(session: Session, backlog: Backlog, live: LiveQueue) -> None:
    """Let QoS 0 go ahead of the backlog. If it fills the socket, the two take turns."""
    live.trim()
    client = session.client
    if client is None or client.full:
        return
    while not live.must_yield and _send_next_live(session, backlog, live):
        pass
    live.must_yield = client.full


def _send_next_live(session: Session, backlog: Backlog, live: LiveQueue) -> bool:
    """Send the oldest message of the live queue. Return False if there is none, or it has to wait."""
    client = session.client
    if not live.entries or client is None or client.full:
        return False
    place, delivery = live.entries[0]
    if (backlog.qos_0_count and backlog.taken_count < place) or _waits_for_memory(session, delivery):
        return False
    live.take()
    if _has_expired(session, delivery):
        session.context.dropped(session.client_id, delivery.message, "expired")
    else:
        retain = delivery.retain and client.supports_retain_as_published
        client.publish(delivery.message, 0, retain, delivery.subscription_ids)
    return True


def send_backlog(session: Session, backlog: Backlog) -> None:
    had_room = session.can_send
    used_slots = session.inflight.used_slots
    optional = session.optional
    while backlog.entries and not session.inflight.resend and session.can_send:
        may_send_run = True
        live = backlog.live
        if live is not None and live.entries:
            place = live.entries[0][0]
            if backlog.taken_count >= place:
                if _send_next_live(session, backlog, live):
                    continue
                break
            may_send_run = place >= min(backlog.added_count, backlog.taken_count + session.inflight.window)
        if optional.owed_feeds is not None:  # a run can hold messages from both sides of a feed's place
            if _waits_for_retained(session):
                break
        elif may_send_run and session.client is not None and session.client.publish_queued_run(backlog):
            continue
        if _waits_for_memory(session, backlog.entries[0]):
            break
        delivery = backlog.take()
        if _has_expired(session, delivery):
            session.drop(delivery, "expired")
        else:
            send(session, delivery, None)
            delivery.message.forget_frames()
    if had_room and backlog.entries:
        session.context.expect_reply()
        if session.state_recorder is not None and session.context.numbering is not None:
            session.context.numbering.record_sent(session, session.inflight.used_slots - used_slots)
    owed = optional.owed_feeds
    if owed is not None:
        owed.wake_oldest()
        if owed.are_finished(session.inflight):
            optional.owed_feeds = None


def _has_expired(session: Session, delivery: Delivery) -> bool:
    expires_at = delivery.message.expires_at
    return expires_at is not None and expires_at <= session.context.clock()


def _waits_for_retained(session: Session) -> bool:
    """Return True if owed retained messages precede the next one in the backlog, and there is room."""
    owed = session.optional.owed_feeds
    assert owed is not None
    if owed.precede_backlog(session.inflight):
        if room.has_spare_room(session):
            return True
        owed.give_up_place()
    if owed.are_finished(session.inflight):
        session.optional.owed_feeds = None
    return False


def _waits_for_memory(session: Session, entry: Delivery | QueuedRun) -> bool:
    """Return True if the socket must not get its copy of a large message yet. The sweep tries again."""
    if not isinstance(entry, Delivery) or entry.size <= SMALL_MESSAGE_BYTES:
        return False
    return not session.context.budget.has_room_for_copy(entry.message.payload)


def send(session: Session, delivery: Delivery, recorder: SessionRecorder | None) -> None:
    """Send a delivery for the first time. Requires `can_send`. With *recorder*, also store it."""
    client = session.client
    assert client is not None
    message = delivery.message
    retain = delivery.retain and _keeps_retain_flag(delivery, client)
    if delivery.qos == 0:  # deleted from the store first, so that a crash cannot repeat it
        batch = session.release(delivery)
        client.publish(message, 0, retain, delivery.subscription_ids, after=batch)
        return
    if session.inflight.is_shared_empty:
        session.ensure_inflight()
    if recorder is not None:
        session.inflight.start(delivery)
        batch = recorder.add_sent_delivery(delivery)
    elif delivery.packet_id:  # it was numbered ahead, so its row stays as it is
        batch = _uncommitted_batch(delivery)
        session.inflight.skip_to(delivery.packet_id)
        session.inflight.start(delivery)
    else:
        session.inflight.start(delivery)
        batch = 0 if delivery.record is None else delivery.record.update_delivery(delivery)
    sent = client.publish(
        message, delivery.qos, retain, delivery.subscription_ids, delivery.packet_id, after=batch
    )
    if not sent:  # a message too large for the client counts as delivered [MQTT-3.1.2-25]
        session.abandon(delivery)


def _resend(session: Session) -> None:
    """Resend unacknowledged deliveries in their original order [MQTT5 4.4]."""
    window_was_empty = session.inflight.used_slots == 0  # as on a new connection
    while session.inflight.resend and _resend_next(session):
        pass
    if window_was_empty and session.client is not None and not session.client.full:
        for delivery in session.inflight.pop_pubrel_resends():
            session.client.send(Pubrel(delivery.packet_id), _uncommitted_batch(delivery))


def _resend_next(session: Session) -> bool:
    """Resend the oldest unacknowledged delivery. Return False if it has to wait."""
    inflight = session.inflight
    client = session.client
    delivery = inflight.resend[0]
    if delivery.state is DONE:
        inflight.resend.popleft()
        return True
    if client is None or client.full:
        return False
    if delivery.state is WAIT_PUBCOMP:
        inflight.resend.popleft()
        client.send(Pubrel(delivery.packet_id), _uncommitted_batch(delivery))
        return True
    if inflight.used_slots >= inflight.window or _waits_for_memory(session, delivery):
        return False
    if session.free_qos2_slots < 0 and inflight.used_slots >= session.context.maximum_qos2_3x:
        return False  # an earlier connection had a larger window
    inflight.resend.popleft()
    if delivery.may_be_unsent and _has_expired(session, delivery):
        inflight.finish(delivery)
        session.drop(delivery, "expired")
        return True
    delivery.may_be_unsent = False
    inflight.take_slot(delivery)
    retain = delivery.retain and _keeps_retain_flag(delivery, client)
    batch = _uncommitted_batch(delivery)
    sent = client.publish(
        delivery.message,
        delivery.qos,
        retain,
        delivery.subscription_ids,
        delivery.packet_id,
        dup=True,
        after=batch,
    )
    delivery.message.forget_frames()
    if not sent:
        session.abandon(delivery)
        source = session.optional.source
        if source is not None:
            source.acknowledged(delivery, ReasonCode.PACKET_TOO_LARGE, NO_PROPERTIES)
    return True


def _keeps_retain_flag(delivery: Delivery, client: SessionClient) -> bool:
    return delivery.from_subscribe or client.supports_retain_as_published


def _uncommitted_batch(delivery: Delivery) -> int:
    return 0 if delivery.record is None else delivery.record.uncommitted_batch(delivery)

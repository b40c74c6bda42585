"""Rebuild a session's queue subscriptions and in-flight deliveries after a restart."""

from __future__ import annotations

import json
from collections import defaultdict
from typing import Any

from broker.packet.message import Message
from broker.packet.raw import MAX_PACKET_ID
from broker.queues.idle_workers import would_lose_jobs
from broker.queues.membership import Membership, stream_cursor
from broker.queues.names import QUEUE, parse_filter, parse_in_flight
from broker.queues.session_feed import SessionFeed, SessionMember, Unacknowledged
from broker.queues.storage import Cursor, Logs, Reader
from broker.queues.storage.session_states import RestoredState
from broker.session.delivery import WAIT_PUBACK, WAIT_PUBREC, Delivery

UNSTORED_PACKET_IDS = 20_000  # more than a session sends between two commits


async def restore_feed(feed: SessionFeed, stored: RestoredState, logs: Logs, membership: Membership) -> None:
    """Apply what `SessionFeed` stored. Deliveries get their messages back from the logs."""
    for topic_filter, part in stored.parts.items():
        if _restore_member(feed, json.loads(part), logs, membership) is None:
            logs.session_states.save_part(feed.client_id, topic_filter, None)
    state = json.loads(stored.value)
    if "last_packet_id" in state:
        feed.last_packet_id = (int(state["last_packet_id"]) + UNSTORED_PACKET_IDS) % MAX_PACKET_ID
    for packet_id in state["releasing"]:
        _restore_delivery(feed, packet_id, 2, None)
    offsets = defaultdict(list)
    for number, offset, _, _ in state["deliveries"]:
        offsets[number].append(offset)
    found = {}
    for number, entry in enumerate(state["subscriptions"]):
        member = feed.members.get(entry["filter"]) or _restore_member(feed, entry, logs, membership)
        if member is None or member.cursor is None or member.cursor.log.stored_epoch != entry.get("epoch"):
            continue
        log = member.cursor.log
        records = await log.fetch(offsets[number])
        if records and not member.target.is_stream:
            _mark_delivered(logs, member.cursor, records[-1].offset)
        for record in records:
            found[number, record.offset] = Unacknowledged(member, log, record)
    for number, offset, packet_id, qos in state["deliveries"]:
        _restore_delivery(feed, packet_id, qos, found.get((number, offset)))


def _restore_member(
    feed: SessionFeed, entry: dict[str, Any], logs: Logs, membership: Membership
) -> SessionMember | None:
    subscription = feed.session.subscriptions.get(entry["filter"])
    if subscription is None:
        return None
    target, _ = parse_filter(subscription.topic_filter)
    if would_lose_jobs(target, subscription.qos):
        return None
    member = feed.member_for(subscription, target)
    member.in_flight = parse_in_flight(entry["in_flight"])
    member.requested_ack_wait = entry.get("ack_wait")
    if not member.target.is_stream:
        member.cursor = membership.registered_cursor(member)
    elif (log := logs.get(member.target.log_name)) is not None:
        member.pin = Reader(log, 1)
        if log.stored_epoch == entry.get("epoch"):
            member.cursor = stream_cursor(log, min(entry["next"], log.newest + 1))
            offsets = map(int, entry["outstanding"])
            member.cursor.outstanding.update((offset, 1) for offset in offsets if offset <= log.newest)
        else:
            member.cursor = stream_cursor(log, log.oldest)
    feed.save_member(member)
    return member


def _mark_delivered(logs: Logs, cursor: Cursor, last: int) -> None:
    """Make everything between the stored cursor and *last* outstanding again.

    The records that are not in flight may have been acknowledged or rejected, so they are repeated.
    """
    first = max(cursor.next_offset, cursor.log.oldest)
    if last - first > 2 * MAX_PACKET_ID:  # the cursor was moved back while the session was offline
        return
    lease = logs.leases.acquire(cursor.client_name)
    for offset in range(first, last + 1):
        cursor.deliver(lease, offset)
    lease.release()


def _restore_delivery(feed: SessionFeed, packet_id: int, qos: int, sent: Unacknowledged | None) -> None:
    if qos not in (1, 2) or not 0 < packet_id <= MAX_PACKET_ID:
        raise ValueError(f"invalid delivery with QoS {qos} and packet ID {packet_id}")
    if not feed.session.inflight.ids_are_free(packet_id):
        return
    message = Message(QUEUE) if sent is None else sent.record.message
    identifiers = () if sent is None else sent.member.subscription.identifiers
    state = WAIT_PUBACK if qos == 1 else WAIT_PUBREC
    delivery = Delivery(message, qos, False, identifiers, packet_id=packet_id, state=state)
    feed.session.track(delivery)
    feed.in_flight[delivery] = sent
    if sent is None:
        feed.withdraw(delivery)

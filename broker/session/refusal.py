"""Refuses a QoS 1 or 2 message before it is acknowledged, if a recipient would have to drop it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from broker.packet.message import Message
from broker.session import room
from broker.session.context import SessionContext
from broker.session.flow_control import FlowControl, PacedPublisher, queue_full_error
from broker.session.queue_limits import exceeds, fits_disk, maximum_bytes
from broker.session.session import Session
from broker.store.budget import MIN_SHARED_BYTES, SMALL_MESSAGE_BYTES
from broker.topic.subscription import Subscription
from broker.topic.tree import Route


def needs_check(context: SessionContext, size: int) -> bool:
    """Return False if `check_room` can be skipped for a message of this size."""
    if context.queue_full != "slow_publishers":
        return context.queue_full == "refuse"
    is_pressed = bool(context.flow.congested) or context.budget.used > context.budget.pressure_from
    return is_pressed or size > SMALL_MESSAGE_BYTES


def is_owed_offline(route: Route[Any], message: Message, is_failing: bool) -> bool:
    """Return True if an offline session whose own queue has room could not put the message on the disk."""
    subscriptions = list(route.direct)
    for group in route.groups:
        members = [subscription for _, subscription in group]
        if all(_is_offline(member) for member in members):
            subscriptions += members
    for subscription in subscriptions:
        session = subscription.subscriber
        if subscription.qos and isinstance(session, Session) and not session.connected:
            cost = message.size + session.context.overhead
            is_stored = not (is_failing or session.postponed_bytes) and fits_disk(session, message)
            if not (is_stored or exceeds(session, maximum_bytes(session), 1, cost)):
                return True
    return False


def _is_offline(subscription: Subscription) -> bool:
    return isinstance(subscription.subscriber, Session) and not subscription.subscriber.connected


def check_room(
    context: SessionContext, route: Route[Any], message: Message, publisher: PacedPublisher
) -> None:
    """Raise QuotaExceeded if a recipient that `limits.queue_full` protects has no room for the message.

    "refuse" protects every session. "slow_publishers" protects the sessions that are consuming.
    """
    recipients = _protected_sessions(context, route.direct, message)
    for group in route.groups:
        members = _protected_sessions(context, [subscription for _, subscription in group], message)
        if len(members) == len(group) > 0:
            recipients.append(
                min(members, key=lambda member: (not room.has_room(member, message), member.backlog_bytes))
            )
    cost = message.size + context.overhead
    for session in recipients:
        if context.queue_full == "refuse":
            if not room.has_room(session, message):
                raise queue_full_error(session.client_id, session.describe_full_limit(cost))
        else:
            context.flow.check_ceiling(publisher, session, message)
    if context.flow.program_backlogs and context.flow.congested:
        _check_program_backlogs(context.flow, route, message, publisher)
    # A client that keeps up is sent a small message however little memory is left.
    holders = sum(
        not session.uses_disk
        and (session.message_bytes > 0 or cost > SMALL_MESSAGE_BYTES or not session.connected)
        for session in recipients
    )
    shared_bytes = len(message.payload) if message.size >= MIN_SHARED_BYTES else 0
    needed = holders and shared_bytes + holders * (cost - shared_bytes)
    budget = context.budget
    fits = budget.has_room(needed) if context.queue_full == "refuse" else budget.has_reserve(needed)
    if needed and not fits:
        raise budget.limit_error()


def _check_program_backlogs(
    flow: FlowControl, route: Route[Any], message: Message, publisher: PacedPublisher
) -> None:
    for subscription in route.direct:
        subscriber = subscription.subscriber
        if subscription.qos and subscriber in flow.program_backlogs and flow.is_consuming(subscriber):
            flow.check_ceiling(publisher, subscriber, message)


def _protected_sessions(
    context: SessionContext, subscriptions: Iterable[Subscription], message: Message
) -> list[Session]:
    sessions = []
    for subscription in subscriptions:
        session = subscription.subscriber
        if not isinstance(session, Session):
            continue
        effective = subscription.own if session.client_id == message.client_id else subscription
        if effective is None or not effective.qos:
            continue
        if context.queue_full == "refuse" or context.flow.is_consuming(session):
            sessions.append(session)
    return sessions

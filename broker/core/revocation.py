"""Applies changed permissions to caches, waiting messages and stored wills.

The queue of a connected session is checked at once. An offline session is only marked, and is checked when
it resumes, so it loses nothing to a wrong rule that is corrected in time. The rules judge the topic that was
routed, not the one that `on_publish_deliver` has made of it.
"""

from __future__ import annotations

from collections.abc import Iterator

from broker.core.state import Core
from broker.core.will_permissions import save_will_permission
from broker.hook.base import ClientInfo
from broker.session.delivery import UNKNOWN_TOPIC, Delivery
from broker.session.optional import Recheck
from broker.session.session import Session


def refresh_permissions(core: Core, client_id: str | None = None) -> None:
    """Ask the hooks again about one client, or about all. This implements `Broker.ask_again`."""
    forget_permissions(core, client_id)
    if client_id is None:
        for _ in recheck_sessions(core):
            pass
    elif (session := core.sessions.get(client_id)) is not None:
        recheck_session(core, session)


def forget_permissions(core: Core, client_id: str | None = None) -> None:
    """Empty the caches, so that changed permissions apply to every further message."""
    core.flush_pending()
    access = core.access
    if client_id is None:
        access.invalidate()
    elif client := access.find(client_id):
        access.invalidate(client.info)
    if core.router.read_permissions is not None:
        core.router.read_permissions.invalidate()
        for callback in core.router.on_permission_change:
            callback()


def recheck_sessions(core: Core) -> Iterator[None]:
    """Check the wills and the waiting messages of all sessions. This is a job for the Slicer."""
    if not core.hooks.is_rechecking and (core.access.permissions is not None or _checks_reads(core)):
        for session in list(core.sessions):
            if core.sessions.get(session.client_id) is session:
                recheck_session(core, session)
            yield


def recheck_session(core: Core, session: Session) -> None:
    if core.hooks.is_rechecking:
        return
    core.hooks.is_rechecking = True
    try:
        if session.will is not None:
            save_will_permission(core, session)
        if session.backlog_bytes and _checks_reads(core):
            session.ensure_optional().recheck |= Recheck.ALL_HOOKS
            if session.connected:
                _remove_unreadable(core, session, Recheck.ALL_HOOKS)
    finally:
        core.hooks.is_rechecking = False


def _checks_reads(core: Core) -> bool:
    return core.router.read_permissions is not None or core.hooks.can_read.is_handled


def mark_restored_session(core: Core, session: Session) -> None:
    """Have the stored messages checked, because the rules may have changed while the broker was stopped."""
    if core.router.read_permissions is not None and session.backlog_bytes:
        session.ensure_optional().recheck |= Recheck.USER


def update_rights(core: Core, session: Session, client: ClientInfo) -> Recheck:
    """Give the session the rights of its latest login. Return the check that its messages need."""
    core.access.forget_reads(session.client_id)
    recheck = Recheck.USER if core.hooks.user_may_receive.is_handled else Recheck.NONE
    if core.access.grants is not None:
        grant = core.access.grants.of(client)
        if session.optional.grant != grant:
            recheck = Recheck.USER
        session.ensure_optional().grant = grant
    if session.user_name != client.user_name:
        recheck = Recheck.OTHER_USER
        session.user_name = client.user_name
    return recheck


def check_resumed_session(core: Core, session: Session, for_login: Recheck) -> None:
    """Remove the messages that the new login may not read. Call this before sending any."""
    recheck = session.optional.recheck
    if for_login and core.router.read_permissions is not None:
        core.tree.forget_routes_of(session.subscriptions)
        recheck |= for_login
    if recheck:
        session.ensure_optional().recheck = Recheck.NONE
        _remove_unreadable(core, session, recheck)


def check_paged_messages(core: Core, session: Session, recheck: int) -> None:
    """Remove the messages that have just returned from the disk and that the client may not read."""
    _remove_unreadable(core, session, Recheck(recheck))


def _remove_unreadable(core: Core, session: Session, recheck: Recheck) -> None:
    if session.backlog is not None:
        session.backlog.recheck_later(recheck)
    # A message was allowed when it was routed. That answer stands if a hook may have hidden the routed topic.
    keeps_unknown = core.hooks.on_publish_deliver.is_handled and Recheck.OTHER_USER not in recheck

    def topic_of(delivery: Delivery) -> str:
        return UNKNOWN_TOPIC if keeps_unknown and delivery.is_topic_unknown else delivery.published_topic

    refused = {
        topic_name
        for topic_name in session.unsent_topics(topic_of) - {UNKNOWN_TOPIC}
        if not core.router.may_receive(session, topic_name)
        or (Recheck.ALL_HOOKS in recheck and not core.hooks.can_read.allows(session.client_id, topic_name))
    }
    if not refused:
        return
    for delivery in session.pop_unsent(refused, topic_of):
        if not (_can_move(delivery, core.clock()) and core.router.pass_to_other_member(session, delivery)):
            core.dropped(session.client_id, delivery.message, "not_authorized")


def _can_move(delivery: Delivery, now: float) -> bool:
    if delivery.qos == 2 and delivery.packet_id:  # once sent, it must not go to another client [MQTT5 4.8.2]
        return False
    expires_at = delivery.message.expires_at
    return bool(delivery.shared_filter) and (expires_at is None or expires_at > now)

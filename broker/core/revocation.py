"""Applies changed permissions to caches, waiting messages and stored wills.

The queue of a connected session is checked at once. An offline session is only marked, and is checked when
it resumes, so it loses nothing to a wrong rule that is corrected in time.
"""

from __future__ import annotations

from collections.abc import Iterator

from broker.core.state import Core
from broker.core.will_permissions import save_will_permission
from broker.hook.base import ClientInfo
from broker.session.delivery import Delivery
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
            session.ensure_optional().recheck = Recheck.ALL_HOOKS
            if session.connected:
                _remove_unreadable(core, session, Recheck.ALL_HOOKS)
    finally:
        core.hooks.is_rechecking = False


def _checks_reads(core: Core) -> bool:
    return core.router.read_permissions is not None or core.hooks.can_read.is_handled


def mark_restored_session(core: Core, session: Session) -> None:
    """Have the stored messages checked, because the rules may have changed while the broker was stopped."""
    if core.router.read_permissions is not None and session.backlog_bytes:
        session.ensure_optional().recheck = Recheck.USER


def update_rights(core: Core, session: Session, client: ClientInfo) -> bool:
    """Give the session the rights of its new connection. Return True if they differ from those it had."""
    has_changed = session.user_name != client.user_name
    session.user_name = client.user_name
    if core.access.grants is not None:
        grant = core.access.grants.of(client)
        has_changed = has_changed or session.optional.grant != grant
        session.ensure_optional().grant = grant
    return has_changed


def check_resumed_session(core: Core, session: Session, has_new_rights: bool) -> None:
    """Remove the messages that the new connection may not read. Call this before sending any."""
    recheck = session.optional.recheck
    if has_new_rights and core.router.read_permissions is not None:
        core.tree.forget_routes()
        recheck = max(recheck, Recheck.USER)
    if recheck:
        session.ensure_optional().recheck = Recheck.NONE
        _remove_unreadable(core, session, recheck)


def check_paged_messages(core: Core, session: Session, recheck: int) -> None:
    """Remove the messages that have just returned from the disk and that the client may not read."""
    _remove_unreadable(core, session, Recheck(recheck))


def _remove_unreadable(core: Core, session: Session, recheck: Recheck) -> None:
    if session.backlog is not None:
        session.backlog.recheck_later(recheck)
    refused = {
        topic_name
        for topic_name in session.unsent_topics()
        if not core.router.may_receive(session, topic_name)
        or (recheck is Recheck.ALL_HOOKS and not core.hooks.can_read.allows(session.client_id, topic_name))
    }
    if not refused:
        return
    for delivery in session.pop_unsent(refused):
        if not (_can_move(delivery, core.clock()) and core.router.pass_to_other_member(session, delivery)):
            core.dropped(session.client_id, delivery.message, "not_authorized")


def _can_move(delivery: Delivery, now: float) -> bool:
    if delivery.qos == 2 and delivery.packet_id:  # once sent, it must not go to another client [MQTT5 4.8.2]
        return False
    expires_at = delivery.message.expires_at
    return bool(delivery.shared_filter) and (expires_at is None or expires_at > now)

"""Applies changed permissions to caches, waiting messages and stored wills.

The queue of a connected session is checked at once. An offline session is only marked, and is checked when
it resumes, so it loses nothing to a wrong rule that is corrected in time. The rules judge the topic that was
routed, not the one that `on_publish_deliver` has made of it.

A session cannot hold back its messages from a connected client. So if a hook has an outage, the client is
*turned away*: its connection is closed, and the next one repeats the check.
"""

from __future__ import annotations

from asyncio import current_task
from collections.abc import Coroutine, Iterable, Iterator
from functools import partial
from operator import attrgetter
from typing import Any

from broker.core.state import Core
from broker.core.stored_rechecks import save_recheck, settle_recheck
from broker.core.will_permissions import save_will_permission
from broker.errors import HookUnavailable
from broker.hook.answers import ALLOWED, Answer
from broker.hook.base import ClientInfo
from broker.hook.eager import ResumedCoroutine
from broker.hook.outages import MAX_WAIT_SECONDS
from broker.runtime.futures import start_task
from broker.session import withdrawal
from broker.session.context import NEVER
from broker.session.delivery import UNKNOWN_TOPIC, Delivery
from broker.session.optional import Recheck
from broker.session.session import Session
from broker.topic.match import match
from broker.topic.name import split_share


def refresh_permissions(core: Core, client_id: str | None = None) -> None:
    """Ask the hooks again about one client, or about all. `Broker.ask_again` begins with this."""
    forget_permissions(core, client_id)
    if client_id is None:
        for _ in recheck_sessions(core):
            pass
    elif (session := core.sessions.get(client_id)) is not None:
        recheck_session(core, session, is_named=True)


def may_recheck_subscriptions(core: Core) -> bool:
    """Return False within such a check, or an `on_subscribe` that calls `ask_again` would never end."""
    hooks = core.hooks
    is_nested = hooks.is_rechecking or (bool(hooks.recheck_tasks) and current_task() in hooks.recheck_tasks)
    return hooks.on_subscribe.is_handled and not is_nested


def run_at_once(core: Core, check: Coroutine[Any, Any, Any]) -> None:
    """Run a check that calls `on_subscribe`. From the first hook that is async, it goes on in a task."""
    hooks = core.hooks
    previous = (hooks.caller.outside_task, hooks.is_rechecking)
    hooks.caller.outside_task = hooks.is_rechecking = True
    try:
        task = start_task(ResumedCoroutine(check, check.send(None)))
    except StopIteration:
        return
    finally:
        hooks.caller.outside_task, hooks.is_rechecking = previous
    hooks.recheck_tasks.add(task)
    task.add_done_callback(hooks.recheck_tasks.discard)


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


def recheck_session(core: Core, session: Session, *, is_named: bool = False) -> None:
    """*is_named* means that the rights of this very client have changed."""
    if core.hooks.is_rechecking:
        return
    core.hooks.is_rechecking = True
    try:
        if session.will is not None:
            save_will_permission(core, session)
        if (session.backlog_bytes or session.queued_qos_0) and _checks_reads(core):
            optional = session.ensure_optional()
            optional.recheck |= Recheck.ALL_HOOKS
            optional.allowed_topics = None
            if not session.connected or _has_messages_on_disk(session):
                _save_if_withdrawn(core, session, is_named)
            if session.connected:
                _remove_unreadable(core, session, Recheck.ALL_HOOKS)
    finally:
        core.hooks.is_rechecking = False


def _save_if_withdrawn(core: Core, session: Session, is_named: bool) -> None:
    """Keep a check for after a restart if `can_read` no longer allows all topics. This reads no disk."""
    if session.state_recorder is None or not core.hooks.can_read.is_handled:
        return
    topic_names = withdrawal.unsent_topics(session, attrgetter("published_topic"))
    allowed = set()
    for topic_name in topic_names:
        answer = core.hooks.can_read.ask(session.client_id, topic_name)
        if answer is ALLOWED:
            allowed.add(topic_name)
        elif answer.is_temporary:
            break
    has_unseen_topics = _has_messages_on_disk(session)
    if allowed != topic_names or (has_unseen_topics and is_named and not session.connected):
        save_recheck(core, session, allowed)
    elif not (has_unseen_topics or Recheck.OTHER_USER in session.optional.recheck):
        settle_recheck(core, session)


def _has_messages_on_disk(session: Session) -> bool:
    disk = None if session.backlog is None else session.backlog.disk
    return disk is not None and disk.count > 0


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


def remove_withdrawn(core: Core, session: Session) -> None:
    """Remove the messages of the subscriptions that a connected client has just lost."""
    if session.connected and session.optional.withdrawn_filters:
        _remove_unreadable(core, session, Recheck.USER)


def check_paged_messages(core: Core, session: Session, recheck: int) -> bool:
    """Check the messages that have just returned from the disk. Return False if none may be sent."""
    return _remove_unreadable(core, session, Recheck(recheck))


def _remove_unreadable(core: Core, session: Session, recheck: Recheck) -> bool:
    """Return False if the client was turned away instead."""
    if session.backlog is not None:
        session.backlog.recheck_later(recheck)
    # A message was allowed when it was routed. That answer stands if a hook may have hidden the routed topic.
    keeps_unknown = core.hooks.on_publish_deliver.is_handled and Recheck.OTHER_USER not in recheck

    def topic_of(delivery: Delivery) -> str:
        return UNKNOWN_TOPIC if keeps_unknown and delivery.is_topic_unknown else delivery.published_topic

    try:
        topic_names = withdrawal.unsent_topics(session, topic_of) - {UNKNOWN_TOPIC}
        refused = _find_refused(core, session, topic_names, recheck)
    except HookUnavailable as outage:
        session.ensure_optional().recheck |= recheck
        if recheck != Recheck.USER:
            save_recheck(core, session, session.optional.allowed_topics or ())
        if session.client is not None:
            session.client.fail(outage)
        return False
    for delivery in withdrawal.pop_unsent(session, set(refused), topic_of) if refused else ():
        remove = partial(_pass_on_or_drop, core, session, delivery, refused[topic_of(delivery)])
        try:
            remove()
        except HookUnavailable:
            core.router.retries.hold(delivery.shared_filter, session.client_id, delivery.message, remove)
    if not _has_messages_on_disk(session):  # the check is complete
        optional = session.ensure_optional()
        optional.turned_away_at = NEVER
        optional.allowed_topics = None
        optional.withdrawn_filters = ()
        settle_recheck(core, session)
    return True


def _find_refused(
    core: Core, session: Session, topic_names: Iterable[str], recheck: Recheck
) -> dict[str, str]:
    """Return the reason to drop each topic that is not allowed. Raise HookUnavailable to ask again later."""
    can_wait = session.expiry_interval > 0  # otherwise the messages would end with the connection
    asks_can_read = Recheck.ALL_HOOKS in recheck
    allowed_topics = session.optional.allowed_topics or ()

    def ask(topic_name: str) -> Answer:
        if _is_withdrawn(session, topic_name):
            return Answer.REFUSED
        answer = core.router.ask_permission(session, topic_name)
        if answer is ALLOWED and asks_can_read and topic_name not in allowed_topics:
            return core.hooks.can_read.ask(session.client_id, topic_name)
        return answer

    refused = {}
    for topic_name in topic_names:
        answer = ask(topic_name)
        if can_wait and answer.is_outage:  # or an occasional failure would end every check of many topics
            answer = ask(topic_name)
        if answer is not ALLOWED:
            if can_wait and (answer is not Answer.SUSPECTED_OUTAGE or _keep_waiting(session, core.clock())):
                answer.raise_if_outage()
            refused[topic_name] = answer.drop_reason
    return refused


def _is_withdrawn(session: Session, topic_name: str) -> bool:
    """Return True if the topic was only due to subscriptions that `on_subscribe` no longer grants."""

    def matches_any(topic_filters: Iterable[str]) -> bool:
        return any(match(split_share(each)[1], topic_name) for each in topic_filters)

    return matches_any(session.optional.withdrawn_filters) and not matches_any(session.subscriptions)


def _keep_waiting(session: Session, now: float) -> bool:
    """Limit the wait for this session too. To the hook, each visit of a sleepy device is a new outage."""
    optional = session.ensure_optional()
    optional.turned_away_at = min(optional.turned_away_at, now)
    return now - optional.turned_away_at < MAX_WAIT_SECONDS


def _pass_on_or_drop(core: Core, session: Session, delivery: Delivery, reason: str) -> None:
    if not (_can_move(delivery, core.clock()) and core.router.pass_to_other_member(session, delivery)):
        core.dropped(session.client_id, delivery.message, reason)


def _can_move(delivery: Delivery, now: float) -> bool:
    if delivery.qos == 2 and delivery.packet_id:  # once sent, it must not go to another client [MQTT5 4.8.2]
        return False
    expires_at = delivery.message.expires_at
    return bool(delivery.shared_filter) and (expires_at is None or expires_at > now)

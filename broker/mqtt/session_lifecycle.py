"""Session takeover, detaching a closed connection, wills and session expiry.

A step that may wait runs under the lock of its ClientID (`MqttState.turns`), so that hooks hear of the end of
one session before the start of the next. These coroutines start in the callback that reads the
client's input, and need a task only if they do wait.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator
from typing import Final

from broker.core.absent_members import has_connected_member
from broker.core.access import NO_SESSION_PRESENT
from broker.core.login_rights import RefusedAfterLogin
from broker.core.revocation import mark_restored_session
from broker.core.slices import Step
from broker.core.source import Sender
from broker.core.stored_rechecks import delete_recheck, restore_rechecks
from broker.core.stored_rules import delete_login_rules, restore_login_rules
from broker.core.will_permissions import restore_will_permissions, save_will_permission
from broker.errors import (
    DisconnectedByClient,
    MqttError,
    ProbeEnded,
    ReasonCode,
    SessionTakenOver,
    StreamEnded,
)
from broker.hook.base import ClientInfo, SessionState
from broker.mqtt.client import Client
from broker.mqtt.last_input import cut_off_partial_message, handle_last_input, has_input, stays_connected
from broker.mqtt.last_replies import reply_before_takeover
from broker.mqtt.refusal import describe
from broker.mqtt.retained_feed import pause_retained_feeds
from broker.mqtt.state import MqttState
from broker.mqtt.window import count_flooding
from broker.packet.packets import Connect
from broker.runtime.diagnostics import log_event, quote
from broker.runtime.futures import start_task
from broker.session import withdrawal
from broker.session.attempts import Attempt
from broker.session.context import NEVER
from broker.session.session import Session
from broker.session.will import set_will, set_will_due, will_deadline

log = logging.getLogger("broker.client")

ALL_CHANGES: Final = -1  # makes `Journal.require_commit` cover everything that is pending


# ---- the end of a connection


async def clean_up_connection(core: MqttState, client: Client) -> None:
    """Detach a closed connection from its session, log its end and call `on_disconnect`."""
    session = client.session
    if session is None:
        _report_end(core, client)
        return
    if core.clients.get(session.client_id) is client and client.optional.detach_task is None:
        # Go before new connections: they may hold the lock while they wait for this `on_disconnect`.
        async with core.turns.lock(session.client_id, first=True):
            await detach_session(core, client, is_own_cleanup=True)
    else:  # a takeover has started the detach and holds the lock
        await detach_session(core, client)
    if client.optional.connect_hooks_task is not None:
        await client.optional.connect_hooks_task
    cause = _report_end(core, client)
    if core.hooks.on_disconnect.is_handled:
        await core.hooks.on_disconnect(client.info, cause.reason, str(cause))


def finish_departure(core: MqttState, client: Client) -> None:
    """Let later connections with the client's ClientID go on, because its cleanup is over."""
    if client.session is None or client not in (
        departures := core.departures.get(client.session.client_id, {})
    ):
        return
    departures.pop(client).set_result(None)
    if not departures:
        del core.departures[client.session.client_id]


def earlier_hooks(core: MqttState, client_id: str) -> list[asyncio.Future[None]]:
    """Return futures for the hooks of closed connections, which must finish before those of a new one."""
    return list(core.departures.get(client_id, {}).values())


def _report_end(core: MqttState, client: Client) -> MqttError:
    """Log why the connection ended, record it for the hooks, and return it."""
    cause = _cause_of_end(client)
    if isinstance(cause, ProbeEnded):
        core.stats.probes += 1
        log.debug("%s closed the connection without sending anything", client.peer.address)
    elif client.session is None:
        core.access.log_refusal(
            client.peer,
            client.client_id,
            cause.reason,
            describe(cause),
            has_logged_in=isinstance(cause, RefusedAfterLogin),
        )
    elif log.isEnabledFor(logging.INFO):
        client_id = quote(client.client_id)
        address = client.peer.address
        log_event(
            log, "disconnected %s from %s: %s (0x%02X)", client_id, address, describe(cause), cause.reason
        )
    if core.hooks.has_hooks:
        client.info.ended_by = _ended_by(cause)
        if client.session is None and (client.info.ended_by != "network" or client.client_id):
            core.hooks.on_connack(client.info, cause.reason, NO_SESSION_PRESENT)
    return cause


def _cause_of_end(client: Client) -> MqttError:
    return client.close_reason or MqttError("connection ended", ReasonCode.NORMAL_DISCONNECTION)


def _ended_by(cause: MqttError) -> str:
    if isinstance(cause, DisconnectedByClient):
        return "client"
    return "network" if isinstance(cause, StreamEnded) else "server"


def _detach_may_wait(core: MqttState, client: Client, session: Session) -> bool:
    optional = client.optional
    if optional.connect_hooks_task or optional.detach_task or core.hooks.on_session_ended.is_handled:
        return True
    return session.will is not None and not client.disconnected_normally


async def detach_session(core: MqttState, client: Client, *, is_own_cleanup: bool = False) -> None:
    """Take the session from a closed connection, and then end it or keep it for later.

    Both the connection and a takeover call this, and the work is done once. It continues if a takeover is
    cancelled. The connection's own cleanup needs no task for that, because only a stop cancels it.
    """
    session = client.session
    if session is None:
        return
    task = client.optional.detach_task
    if task is None:
        if is_own_cleanup or not _detach_may_wait(core, client, session):
            await _detach(core, client, session)
            return
        task = start_task(_detach(core, client, session))
        client.ensure_optional().detach_task = task
        core.leaving.add(task)
        task.add_done_callback(core.leaving.discard)
    await asyncio.shield(task)


async def _detach(core: MqttState, client: Client, session: Session) -> None:
    """Detach, unless a newer connection owns the session. This suspends only if `_detach_may_wait`."""
    was_connected = core.clients.get(session.client_id) is client
    if was_connected:
        del core.clients[session.client_id]
        if core.hooks.on_disconnect.is_handled:
            departures = core.departures.setdefault(session.client_id, {})
            departures[client] = asyncio.get_running_loop().create_future()
    if client.quota_user_name is not None:
        core.access.count_user(client, None)
    closed_at = core.clock()
    flood_count = count_flooding(client)
    was_attached = session.detach(client)
    if was_connected:
        cause = _cause_of_end(client)
        core.access.devices.record_flood(session.client_id, flood_count)
        core.access.devices.leave(
            session.client_id, client.describe_visit(), _ended_by(cause), describe(cause)
        )
    if not was_attached:
        return
    if client.output.has_retained_feed:  # the session is still owed these messages [MQTT-3.3.1-9]
        pause_retained_feeds(core, session, client.output.take_retained_feeds())
    for callback in core.on_session_detached:
        callback(session)
    connect_hooks = client.optional.connect_hooks_task
    if connect_hooks is not None:
        await asyncio.wait([connect_hooks])
    if client.disconnected_normally:
        set_will(session, None)
    if core.access.permissions is not None and (session.will is None or session.will.delay):
        save_will_permission(core, session)
    await end_or_keep_session(core, session, closed_at)


async def end_or_keep_session(core: MqttState, session: Session, closed_at: float) -> None:
    """End a session whose connection closed at that time, unless it has a Session Expiry Interval."""
    if session.expiry_interval:
        await _keep_session(core, session, closed_at)
    else:
        await end_session(core, session)


async def _keep_session(core: MqttState, session: Session, closed_at: float) -> None:
    """Start the deadlines of an offline session, and pass its shared messages to other members."""
    session.release_idle_state()
    session.expires_at = session.expiry_deadline(closed_at)
    if session.will is not None:
        set_will_due(session, will_deadline(session.will, closed_at, session.expires_at))
    session.save()
    core.sessions.schedule_deadlines(session)
    moves_sent = core.config.protocol.shared_unacknowledged == "move"
    sent = withdrawal.pop_unacknowledged_shared(session) if moves_sent else []
    if sent or not _is_only_member(core, session):
        core.router.redistribute_shared(session, [*sent, *withdrawal.pop_queued_shared(session)])
    if session.backlog is not None:
        withdrawal.move_shared_later(session, _groups_with_connected_members(core, session))
    if session.will is not None and session.will_due <= core.clock():
        await publish_will(core, session)


def _groups_with_connected_members(core: MqttState, session: Session) -> list[str]:
    """Return the filters of the session's shared subscriptions in which another member is connected."""
    return [
        topic_filter
        for topic_filter, subscription in session.subscriptions.items()
        if subscription.share_name and has_connected_member(core, topic_filter)
    ]


def _is_only_member(core: MqttState, session: Session) -> bool:
    """Return True if the session is alone in every group for which it has queued messages."""
    if core.sessions.directory.is_shared:
        return False  # other nodes may have members
    filters = None if session.backlog is None else session.backlog.shared_filters
    return all(len(core.tree.group(shared) or ()) == 1 for shared in filters or ())


# ---- the end of a session, and wills


async def end_session(core: MqttState, session: Session, state: SessionState = "ended") -> None:
    """Delete a session and publish its pending will [MQTT5 4.1]. Do nothing if it has ended already."""
    if not core.sessions.delete(session):
        return
    if core.hooks.has_hooks:
        core.hooks.on_session(session.client_id, state, session.queued_count)
        delete_login_rules(core, session)
        delete_recheck(core, session)
    if not session.is_empty:
        core.subscriptions.remove_session(session)
        if state == "expired" and (count := session.queued_count + session.inflight.count_messages()):
            core.stats.drop("session_expired", count)
            core.publishing.drop_reporter.dropped(session.client_id, None, "session_expired", count=count)
    session.clear()
    session.save()  # only the will stays in the store
    core.journal.require_commit(ALL_CHANGES)  # sets the fsync level now, as a later CONNACK may rely on it
    has_will = session.will is not None
    await publish_will(core, session)
    if has_will:
        session.save()  # a crash before this line repeats the will, but cannot lose it
    if core.journal.has_store:
        session.recorder = None  # ends a reference cycle, which would wait for a full garbage collection
    if core.hooks.on_session_ended.is_handled:
        await core.hooks.on_session_ended(session.client_id)


def delete_session(core: MqttState, session: Session) -> asyncio.Task[None]:
    """Make a session end with its connection. Return a task that ends it if it is offline."""
    session.expiry_interval = 0
    if not session.connected:
        session.expires_at = core.clock()  # a client that gets the lock first cannot resume it
    session.save()
    task = start_task(_end_offline_session(core, session))
    core.leaving.add(task)
    task.add_done_callback(core.leaving.discard)
    return task


async def _end_offline_session(core: MqttState, session: Session) -> None:
    async with core.turns.lock(session.client_id):
        if not session.connected:
            await end_session(core, session)


async def publish_will(core: MqttState, session: Session) -> None:
    """Publish and remove the session's will, if it has one [MQTT-3.1.2-8]."""
    directory = core.sessions.directory
    if session.will is not None:
        await directory.confirm_owner(session)
    message = None if session.will is None else await directory.revise_will(session, session.will.message)
    info = session.optional.will_client_info
    will = set_will(session, None)
    set_will_due(session, NEVER)
    if will is None:
        return
    source = Sender("will", session.client_id, info if isinstance(info, ClientInfo) else None)
    append_id = directory.will_id(session)
    if message is not None:
        await core.publishing.publish_will(source, message.with_(), append_id)
    save_will_permission(core, session)
    session.save()


async def detach_restored_sessions(core: MqttState, connected: Iterable[Session]) -> None:
    """Treat the sessions that were *connected* when the broker crashed as if their clients had just left."""
    await core.slicer.add(_restoring_steps(core, connected, core.clock()))


def _restoring_steps(core: MqttState, connected: Iterable[Session], now: float) -> Iterator[Step]:
    restore_will_permissions(core)
    restore_login_rules(core)
    restore_rechecks(core)
    for session in core.sessions:
        mark_restored_session(core, session)
        yield None
    for session in connected:
        yield _detach_restored_session(core, session, now)


async def _detach_restored_session(core: MqttState, session: Session, now: float) -> None:
    async with core.turns.lock(session.client_id):
        if session.state_recorder is None:
            await end_session(core, session)
        else:
            await _keep_session(core, session, now)


def due_session_steps(core: MqttState, now: float) -> Iterator[Step]:
    """Yield a coroutine for each will that is due and each session that has expired."""
    for session in core.sessions.pop_due_wills(now):
        yield None if session is None else _publish_due_will(core, session, now)
    for session in core.sessions.pop_expired(now):
        yield None if session is None else _end_expired_session(core, session, now)


async def _publish_due_will(core: MqttState, session: Session, now: float) -> None:
    async with core.turns.lock(session.client_id):
        if session.will_due <= now:  # the client may have reconnected meanwhile
            await publish_will(core, session)


async def _end_expired_session(core: MqttState, session: Session, now: float) -> None:
    async with core.turns.lock(session.client_id):
        if session.expires_at <= now and core.sessions.get(session.client_id) is session:
            core.stats.sessions_expired += 1
            await end_session(core, session, "expired")


# ---- takeover


async def take_over_session(
    core: MqttState, client: Client, packet: Connect, attempt: Attempt
) -> asyncio.Task[None] | None:
    """Close and detach the connection that has this ClientID, if any [MQTT-3.1.4-3].

    Another user is refused without holding up that connection. Otherwise the connection's input is handled
    and answered first. If the input ends the connection, nothing is taken over.

    Return the task that runs that connection's `on_connected` hooks, if it has one. Raise MqttError if
    *attempt* comes too late.
    """
    session = core.sessions.get(packet.client_id)
    attempt.check(0.0 if session is None else session.attempt_at, has_session=session is not None)
    previous = core.clients.get(packet.client_id)
    if previous is None:
        return None
    is_other_user = has_other_owner(core, previous.user_name, client.user_name)
    if is_other_user and await stays_connected(previous, core.config.capacity.hook_timeout):
        check_session_owner(core, previous.user_name, client.user_name, is_connected=True)
    await prepare_takeover(core, previous)
    attempt.check(0.0, has_session=True)
    if not previous.is_closing:
        # The last input may have been a re-authentication as another user.
        check_session_owner(core, previous.user_name, client.user_name, is_connected=True)
        _check_takeover_rate(core, client, previous)
    close_for_takeover(core, previous, client.peer.address)
    await detach_session(core, previous)
    return previous.optional.connect_hooks_task


async def prepare_takeover(core: MqttState, previous: Client) -> None:
    """Handle and answer the input that has arrived. This does not suspend for an idle connection."""
    if has_input(previous):
        await handle_last_input(previous, core.config.capacity.hook_timeout)
    await reply_before_takeover(previous)


def close_for_takeover(core: MqttState, previous: Client, successor: str) -> None:
    """Close a connection after `prepare_takeover`, unless its own input has ended it."""
    if not previous.is_closing:
        client_id = previous.client_id
        log.info("session %s: %s takes over from %s", quote(client_id), successor, previous.peer.address)
        if previous.session is not None:
            core.hooks.on_session(client_id, "taken_over", previous.session.queued_count)
        cut_off_partial_message(previous)
        previous.end(SessionTakenOver(f"taken over by {successor}"))
        previous.context.hasten_cleanup(previous)  # the hooks of the new connection wait for it
    previous.cancel()  # a hook that still runs is out of time


def _check_takeover_rate(core: MqttState, client: Client, previous: Client) -> None:
    """Refuse the new connection if clients keep taking this ClientID from each other."""
    takeovers = core.takeovers
    if takeovers.allow(previous.client_id, core.clock()):
        return
    if takeovers.should_log_refusal(previous.client_id):
        log.warning(
            "session %s: %s and %s take it over from each other, %d times in %g s; new connections are "
            "refused for now (limits.maximum_takeovers). Give each client its own ClientID",
            quote(previous.client_id),
            previous.peer.address,
            client.peer.address,
            takeovers.maximum,
            takeovers.period_seconds,
        )
    raise MqttError(
        "too many takeovers of this ClientID (limits.maximum_takeovers)",
        ReasonCode.CONNECTION_RATE_EXCEEDED,
    )


def report_lost_backlog(core: MqttState, session: Session, client: Client) -> None:
    """Log and count the messages of a session that *client* may not resume, because it is another user's."""
    session.expand_runs()
    count = session.queued_count + len(session.inflight.entries)
    if count:
        core.stats.drop("not_authorized", count)
        log.warning(
            "session %s: dropped %d waiting message%s of %s, because the ClientID has passed to %s, "
            "who gets a new session [not_authorized]",
            quote(session.client_id),
            count,
            "" if count == 1 else "s",
            _describe_user(session.user_name),
            _describe_user(client.user_name),
        )


def _describe_user(user_name: str | None) -> str:
    return "an anonymous user" if user_name is None else f"user {quote(user_name)}"


def has_other_owner(core: MqttState, owner: str | None, user_name: str | None) -> bool:
    """Return True if a session is another user's. Unverified names protect nothing and are ignored."""
    return owner != user_name and core.access.protects_client_ids


def check_session_owner(
    core: MqttState, owner: str | None, user_name: str | None, *, is_connected: bool = False
) -> None:
    """Refuse a ClientID that belongs to another user, unless that user can no longer log in."""
    if has_other_owner(core, owner, user_name) and (is_connected or core.access.can_log_in(owner)):
        name = "an anonymous one" if owner is None else quote(owner)
        if user_name is None and core.access.has_nameless_login:
            advice = "to keep user names, give the login function the parameter user_name, or else "
        elif owner is None:
            advice = "it passes to this user once no listener admits anonymous clients, or else "
        else:
            advice = ""
        raise RefusedAfterLogin(
            f'the ClientID belongs to another user, {name} (protocol.takeover = "same_user"); '
            f"{advice}free it with `pybroker ctl disconnect ID --delete-session`"
        )

"""Session takeover, detaching a closed connection, wills and session expiry."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Coroutine, Iterable
from typing import Any

from broker.core.state import Core
from broker.errors import (
    DisconnectedByClient,
    MqttError,
    NotAuthorized,
    ProbeEnded,
    ReasonCode,
    SessionTakenOver,
    StreamEnded,
)
from broker.hook.base import ClientInfo, SessionState
from broker.log_limiter import quote
from broker.mqtt.client import Client
from broker.mqtt.handlers.publish import run_will_hooks, set_expiry
from broker.mqtt.refusal import describe
from broker.packet.message import Message
from broker.packet.packets import Connect
from broker.session.context import NEVER
from broker.session.session import Session
from broker.session.will import PendingWill, will_deadline

log = logging.getLogger("broker.client")


async def maybe_await(waits: Awaitable[None] | None) -> None:
    """What a call gave that may have to wait."""
    if waits is not None:
        await waits


def clean_up_connection(core: Core, client: Client) -> Awaitable[None] | None:
    session = client.session
    if session is not None:
        takes_time = _takes_time(core, client, session) or core.hooks.has_on_disconnect
        if takes_time or not core.turns.is_free(session.client_id):
            return _clean_up_with_lock(core, client, session)
        _detach(core, client, session)
    _log_end(core, client)
    return None


async def _clean_up_with_lock(core: Core, client: Client, session: Session) -> None:
    if core.clients.get(session.client_id) is client and client.optional.detach_task is None:
        async with core.turns.lock(session.client_id):
            await detach_session(core, client)
    else:  # a takeover has begun it, in its turn
        await detach_session(core, client)
    if client.optional.connect_hooks_task is not None:
        await client.optional.connect_hooks_task
    ending = _log_end(core, client)
    if core.hooks.has_on_disconnect:
        await core.hooks.on_disconnect(client.info, ending.reason, str(ending))


def _log_end(core: Core, client: Client) -> MqttError:
    """Say how the connection of *client* ended; gives that."""
    ending = client.close_reason or MqttError("connection ended", ReasonCode.NORMAL_DISCONNECTION)
    if log.isEnabledFor(logging.INFO):
        address = client.peer.address
        client_id = quote(client.client_id)
        cause = describe(ending)
        if isinstance(ending, ProbeEnded):
            log.debug("%s closed the connection without sending anything", address)
        elif client.session is None:
            subject = (address.rpartition(":")[0], client_id, cause)
            core.refusal_log.log(
                logging.INFO, ending.reason, subject, "refused %s %s: %s", address, client_id, cause
            )
        else:
            log.info("disconnected %s from %s: %s (0x%02X)", client_id, address, cause, ending.reason)
    if core.hooks.has_hooks:
        _sum_up(client, ending)
        if client.session is None and (client.info.ended_by != "network" or client.client_id):
            core.hooks.on_connack(client.info, ending.reason, False)
    return ending


def _takes_time(core: Core, client: Client, session: Session) -> bool:
    """Whether to leave *session* may wait: for hooks, or for a will, which they are asked about."""
    optional, hooks = client.optional, core.hooks
    told = optional.connect_hooks_task or optional.detach_task or hooks.has_on_session_ended
    return bool(told or (session.will is not None and not client.disconnected_normally))


def _sum_up(client: Client, ending: MqttError) -> None:
    """What hooks are told of a connection that is over."""
    info = client.info
    if isinstance(ending, DisconnectedByClient):
        info.ended_by = "client"
    else:
        info.ended_by = "network" if isinstance(ending, StreamEnded) else "server"


async def detach_session(core: Core, client: Client) -> None:
    """The connection of *client* does not hold its session any more: will, deadlines, shared messages.

    Done once for each connection, in the turn of its ClientID, whoever comes first: its own task, or the
    one that takes the session over. It goes on by itself if that one is cancelled meanwhile.
    """
    session, optional = client.session, client.optional
    if session is None:
        return
    leaving = optional.detach_task
    if leaving is None:
        if not _takes_time(core, client, session):
            _detach(core, client, session)
            return
        leaving = client.ensure_optional().detach_task = asyncio.create_task(
            _detach_and_wait(core, client, session)
        )
        core.leaving.add(leaving)
        leaving.add_done_callback(core.leaving.discard)
    await asyncio.shield(leaving)


async def _detach_and_wait(core: Core, client: Client, session: Session) -> None:
    await maybe_await(_detach(core, client, session))


def _detach(core: Core, client: Client, session: Session) -> Awaitable[None] | None:
    """A late teardown leaves alone what belongs to its successor. Waits only if it `_takes_time`."""
    if core.clients.get(session.client_id) is client:
        del core.clients[session.client_id]
    update_user_count(core, client, None)
    left_at = core.clock()
    if not session.detach(client):
        return None
    if client.optional.connect_hooks_task is not None:
        return _settle_later(core, client, session, left_at, client.optional.connect_hooks_task)
    return _settle(core, client, session, left_at)


async def _settle_later(
    core: Core, client: Client, session: Session, left_at: float, greeting: asyncio.Task[None]
) -> None:
    await asyncio.wait([greeting])  # hooks hear of a beginning before its end
    await maybe_await(_settle(core, client, session, left_at))


def _settle(core: Core, client: Client, session: Session, left_at: float) -> Awaitable[None] | None:
    if client.disconnected_normally:
        session.set_will(None)
    if session.expiry_interval == 0:
        return end_session(core, session)
    return _keep_session(core, session, left_at)


def update_user_count(core: Core, client: Client, user_name: str | None) -> None:
    """*client* counts as one of *user_name* from now on; None: of nobody."""
    before, client.quota_user_name = client.quota_user_name, user_name
    if user_name is not None:
        core.users[user_name] += 1
    if before is not None:
        core.users[before] -= 1
        if not core.users[before]:
            del core.users[before]


def _keep_session(core: Core, session: Session, left_at: float) -> Awaitable[None] | None:
    session.release_idle_state()
    session.expires_at = session.expiry_deadline(left_at)
    if session.will is not None:
        session.will_due = will_deadline(session.will, left_at, session.expires_at)
    session.save()
    core.sessions.schedule_deadlines(session)
    sent = session.pop_unacknowledged_shared() if core.config.protocol.shared_unacknowledged == "move" else []
    core.router.redistribute_shared(session, [*sent, *session.pop_queued_shared()])
    if session.will is not None and session.will_due <= core.clock():
        return publish_will(core, session)
    return None


def end_session(core: Core, session: Session, state: SessionState = "ended") -> Awaitable[None] | None:
    """Everything about *session* is over [MQTT5 4.1]: its will is published if it is still pending.

    In the turn of its ClientID. Shared messages that were not acknowledged go to other members, but for
    QoS 2 that was sent [4.8.2]. Waits if there is a will or a hook to be told.
    """
    if not core.sessions.delete(session):
        return None  # somebody else has seen to it
    core.hooks.on_session(session.client_id, state, len(session.queue))
    if not session.is_empty:
        core.tree.unsubscribe_all(session, tuple(session.subscriptions))
        core.router.redistribute_shared(
            session, [*session.pop_unacknowledged_shared(), *session.pop_queued_shared()]
        )
    session.clear()
    session.save()  # nothing but the will is left, while hooks are asked about it
    core.journal.require_commit(-1)  # a CONNACK may wait for it, after hooks that wait
    if session.will is None and not core.hooks.has_on_session_ended:
        session.will_due = NEVER
        return None
    return _after_end(core, session)


async def _after_end(core: Core, session: Session) -> None:
    await publish_will(core, session)
    session.save()  # the last of it: a crash before this publishes the will once more, never not at all
    await core.hooks.on_session_ended(session.client_id)


async def publish_will(core: Core, session: Session) -> None:
    """Publish the pending will of *session*, at most once, if its owner may publish there [MQTT-3.1.2-8]."""
    info = session.will_client_info
    will, session.will_due = session.set_will(None), NEVER
    if will is None:
        return
    message = _fresh(core, will)
    try:
        if core.hooks.checks_publish and isinstance(info, ClientInfo):
            message = await run_will_hooks(core, info, message)
    except MqttError as refusal:
        core.drop_log.refused(session.client_id, message, refusal, "will")
        core.dropped(session.client_id, message, "will_refused")
    else:
        if core.hooks.has_on_taken:
            core.hooks.notify_taken(info if isinstance(info, ClientInfo) else None, message, "will")
        await core.router.publish_owned(message)
    session.save()


def _fresh(core: Core, will: PendingWill) -> Message:
    """The will's message; its expiry counts from now [B16]."""
    message = will.message.with_()
    set_expiry(message, core.config.limits.message_expiry_interval, core.clock())
    return message


async def detach_restored_sessions(core: Core, connected: Iterable[Session]) -> None:
    """The sessions that were *connected* when the broker ended without a stop: their clients left just now.

    Those that end with their connection publish their will; delays are counted from now.
    """
    now = core.clock()
    for session in core.sessions:
        if session.will is not None:  # hooks are asked who publishes it
            session.will_client_info = ClientInfo(session.client_id, session.version, session.user_name)
    for session in connected:
        async with core.turns.lock(session.client_id):
            if session.state_recorder is None:
                await maybe_await(end_session(core, session))
            else:
                await maybe_await(_keep_session(core, session, now))


def due_session_tasks(core: Core, now: float) -> list[Coroutine[Any, Any, None]]:
    """What is due by *now*: wills to publish and sessions to end. Each may wait for hooks of its own."""
    core.flow.sweep()
    wills = [_publish_due_will(core, session, now) for session in core.sessions.pop_due_wills(now)]
    ends = [_end_due_session(core, session, now) for session in core.sessions.clean_expired(now)]
    return [*wills, *ends]


async def _publish_due_will(core: Core, session: Session, now: float) -> None:
    async with core.turns.lock(session.client_id):
        if session.will_due <= now:  # else its client came back just now
            await publish_will(core, session)


async def _end_due_session(core: Core, session: Session, now: float) -> None:
    async with core.turns.lock(session.client_id):
        if session.expires_at <= now:
            await maybe_await(end_session(core, session, "expired"))


async def take_over_session(core: Core, client: Client, packet: Connect) -> asyncio.Task[None] | None:
    """End the connection that holds this ClientID, and see to its will before we go on [MQTT-3.1.4-3].

    Gives what hooks are still being told of it.
    """
    old = core.clients.get(packet.client_id)
    if old is None:
        return None
    check_session_owner(core, old.user_name, client)
    _check_storm(core, client, old)
    address = client.peer.address
    log.info("session %s: %s takes over from %s", quote(packet.client_id), address, old.peer.address)
    if old.session is not None:
        core.hooks.on_session(packet.client_id, "taken_over", len(old.session.queue))
    old.end(SessionTakenOver(f"taken over by {address}"))
    await detach_session(core, old)
    return old.optional.connect_hooks_task


def _check_storm(core: Core, client: Client, old: Client) -> None:
    """Who fights over a ClientID is slowed: newcomers are refused, the connection that is there stays."""
    takeovers = core.takeovers
    if takeovers.allow(old.client_id, core.clock()):
        return
    if takeovers.should_log_refusal(old.client_id):
        log.warning(
            "session %s: %s and %s take it over from each other, %d times in %g s; new connections are "
            "refused for now (limits.maximum_takeovers). Give each client its own ClientID",
            quote(old.client_id),
            old.peer.address,
            client.peer.address,
            takeovers.maximum,
            takeovers.period_seconds,
        )
    raise MqttError(
        "too many takeovers of this ClientID (limits.maximum_takeovers)",
        ReasonCode.CONNECTION_RATE_EXCEEDED,
    )


def check_session_owner(core: Core, owner: str | None, client: Client) -> None:
    """Refuse a ClientID that belongs to another user. Unverified names protect nothing and are ignored."""
    if owner == client.user_name or core.config.protocol.takeover != "same_user":
        return
    if core.hooks.verifies_users or core.config.tls.user_name != "connect":
        raise NotAuthorized('the ClientID belongs to another user (protocol.takeover = "same_user")')

"""Asks `on_subscribe` again about existing subscriptions, after `Broker.ask_again`.

A connected client is checked at once. An offline session owes the check until its next login, because the
hook needs a client. A hook that has an outage gives no verdict, so the connection is closed, and the check
stays owed.
"""

from __future__ import annotations

import logging
from dataclasses import replace

from broker.core.revocation import remove_withdrawn, run_at_once
from broker.core.stored_rechecks import store_owed_checks
from broker.errors import HookUnavailable, MqttError, NotAuthorized
from broker.mqtt.client import Client
from broker.mqtt.handlers.subscribe import as_request, remove_subscription
from broker.mqtt.state import MqttState
from broker.runtime.diagnostics import quote
from broker.session.optional import Recheck
from broker.session.session import Session

log = logging.getLogger("broker.client")


def recheck_subscriptions(core: MqttState, client_id: str | None) -> None:
    """Check the subscriptions of one client, or of all."""
    sessions = list(core.sessions) if client_id is None else filter(None, [core.sessions.get(client_id)])
    for session in sessions:
        if session.subscriptions:
            session.ensure_optional().owes_subscription_check = True
            if session.connected:
                start_owed_check(core, session)
            else:
                store_owed_checks(core, session)


def start_owed_check(core: MqttState, session: Session) -> None:
    client = core.clients.get(session.client_id)
    if client is not None and session.optional.owes_subscription_check:
        run_at_once(core, _check_connected(core, client, session))


async def _check_connected(core: MqttState, client: Client, session: Session) -> None:
    try:
        await _check(core, client, session)
    except HookUnavailable as outage:
        client.fail(outage)
    remove_withdrawn(core, session)


async def check_before_resuming(core: MqttState, client: Client, client_id: str) -> None:
    """Run the check that the session owes, before it sends anything. Raise HookUnavailable.

    An inherited session owes one too, because `on_subscribe` has not granted its subscriptions to this user.
    """
    session = core.sessions.get(client_id)
    if session is None or not core.access.may_resume(session.user_name, client.user_name):
        return
    is_inherited = session.user_name != client.user_name and core.access.separates_sessions
    if is_inherited or session.optional.owes_subscription_check:
        await _check(core, client, session)


async def _check(core: MqttState, client: Client, session: Session) -> None:
    session.ensure_optional().owes_subscription_check = False  # another `ask_again` may set it meanwhile
    try:
        await reauthorize_subscriptions(core, client, session, only_hooks=True)
    except BaseException:
        session.ensure_optional().owes_subscription_check = True
        raise
    finally:
        if core.sessions.get(session.client_id) is session:
            store_owed_checks(core, session)


async def reauthorize_subscriptions(
    core: MqttState, client: Client, session: Session, *, only_hooks: bool = False
) -> None:
    """Remove the subscriptions that the client would not get now. Raise HookUnavailable.

    `remove_withdrawn` or the next `check_resumed_session` removes the messages that wait for them.
    """
    authorize = core.subscriptions.ask_hooks if only_hooks else core.subscriptions.authorize
    for topic_filter, subscription in tuple(session.subscriptions.items()):
        if subscription.is_assigned:
            continue
        request = replace(as_request(subscription), topic_filter=subscription.requested_filter)
        try:
            granted = await authorize(client, request)
            if topic_filter not in (request.topic_filter, granted.topic_filter):
                raise NotAuthorized(f"on_subscribe now grants {quote(granted.topic_filter)} instead")
        except HookUnavailable:
            raise
        except MqttError as refusal:
            if session.subscriptions.get(topic_filter) is subscription:  # the hook may have waited
                log.info("filter %s of %s removed: %s", quote(topic_filter), quote(client.client_id), refusal)
                remove_subscription(core, session, subscription.requested_filter)
                if session.backlog_bytes or session.queued_qos_0:
                    optional = session.ensure_optional()
                    optional.withdrawn_filters += (topic_filter,)
                    optional.recheck |= Recheck.USER

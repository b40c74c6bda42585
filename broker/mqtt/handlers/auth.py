"""Enhanced authentication and re-authentication [MQTT5 4.12]."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from broker.core.access import check_user_name
from broker.core.revocation import check_resumed_session, refresh_permissions, remove_withdrawn, update_rights
from broker.errors import (
    BadAuthenticationMethod,
    NotAuthorized,
    ProtocolError,
    ReasonCode,
)
from broker.hook.base import AuthStep
from broker.mqtt.client import Client
from broker.mqtt.client_state import Phase
from broker.mqtt.handlers.subscription_checks import reauthorize_subscriptions
from broker.mqtt.state import MqttState
from broker.packet.enums import Version
from broker.packet.packets import Auth, Connect, Properties
from broker.runtime.diagnostics import quote

Accept = Callable[[MqttState, Client, Connect, dict[str, Any]], Awaitable[None]]


@dataclass(slots=True)
class AuthExchange:
    """An exchange of AUTH packets in progress."""

    method: str
    packet: Connect | None = None  # None during re-authentication
    accept: Accept | None = None  # continues with the CONNECT after success
    new_user_name: str | None = None  # set by a hook during re-authentication; applied only after success


async def begin_authentication(core: MqttState, client: Client, packet: Connect, accept: Accept) -> None:
    """Start the exchange for a CONNECT that names an Authentication Method."""
    client.phase = Phase.AUTHENTICATING
    method = packet.properties["authentication_method"]
    client.ensure_optional().auth_exchange = AuthExchange(method, packet, accept)
    await _advance_exchange(core, client, packet.properties)


async def handle_auth(core: MqttState, client: Client, packet: Auth) -> None:
    """Continue an exchange, or start a re-authentication [MQTT5 3.15]."""
    method = client.info.authentication_method
    if client.version is not Version.MQTT_5 or method is None:
        raise ProtocolError("AUTH without an Authentication Method in CONNECT")
    before_connack = client.phase is Phase.AUTHENTICATING
    if packet.properties.get("authentication_method") != method:
        error_type = BadAuthenticationMethod if before_connack else ProtocolError
        raise error_type("AUTH and CONNECT name different Authentication Methods")
    if client.optional.auth_exchange is None:
        if packet.reason_code != ReasonCode.RE_AUTHENTICATE:
            raise ProtocolError("the client sent AUTH, but no authentication is in progress")
        client.ensure_optional().auth_exchange = AuthExchange(method)
    elif packet.reason_code != ReasonCode.CONTINUE_AUTHENTICATION:
        raise ProtocolError(f"AUTH 0x{packet.reason_code:02X} during an exchange")
    await _advance_exchange(core, client, packet.properties)


async def _advance_exchange(core: MqttState, client: Client, properties: Properties) -> None:
    exchange = client.optional.auth_exchange
    assert isinstance(exchange, AuthExchange)
    step = await _call_on_auth(core, client, exchange, properties.get("authentication_data"))
    reply = _reply_properties(core, client, exchange.method, step)
    if not step.done:
        client.send(Auth(ReasonCode.CONTINUE_AUTHENTICATION, reply))
        return
    client.ensure_optional().auth_exchange = None
    if exchange.packet is not None and exchange.accept is not None:
        reply.pop("reason_string", None)
        await exchange.accept(core, client, exchange.packet, reply)
    else:
        await _finish_reauthentication(core, client, exchange.new_user_name)
        client.send(Auth(ReasonCode.SUCCESS, reply))


async def _call_on_auth(
    core: MqttState, client: Client, exchange: AuthExchange, data: bytes | None
) -> AuthStep:
    """Return the hook's next step. During re-authentication, keep the old User Name in force."""
    info = client.info
    user_name = info.user_name
    try:
        return await core.hooks.on_auth(info, exchange.method, data)
    finally:
        if exchange.packet is None and info.user_name != user_name:
            exchange.new_user_name = info.user_name
            info.user_name = user_name


async def _finish_reauthentication(core: MqttState, client: Client, new_user_name: str | None) -> None:
    """Apply the new login's rights, and authorize the subscriptions again if the settings ask for it."""
    protocol = core.config.protocol
    if new_user_name is not None:
        if protocol.re_authentication == "same_user":
            raise NotAuthorized(
                f"re-authentication as another user, {quote(str(new_user_name))} (protocol.re_authentication)"
            )
        check_user_name(new_user_name)
        client.info.user_name = new_user_name
        core.access.count_user(client, new_user_name)
    core.access.invalidate(client.info)
    if (session := client.session) is not None:
        check_resumed_session(core, session, update_rights(core, session, client.info))
        if new_user_name is not None:
            session.save()
            refresh_permissions(core, client.client_id)
        if protocol.re_check_subscriptions:
            await reauthorize_subscriptions(core, client, session)  # an outage fails the re-authentication
            remove_withdrawn(core, session)


def _reply_properties(core: MqttState, client: Client, method: str, step: AuthStep) -> dict[str, Any]:
    reply: dict[str, Any] = {"authentication_method": method}
    if step.data is not None:
        reply["authentication_data"] = step.data
    if client.options.request_problem_information:
        if step.reason_string is not None and core.config.protocol.reason_strings:
            reply["reason_string"] = step.reason_string
        if step.user_properties:
            reply["user_property"] = list(step.user_properties)
    return reply

"""CONNECT: validate, authenticate and attach a session [MQTT5 3.1.4]."""

from __future__ import annotations

import asyncio
import logging
from functools import lru_cache, partial
from typing import Any, Final

from broker.config import Limits
from broker.core.access import check_assigned_client_id
from broker.core.revocation import check_resumed_session, update_rights
from broker.core.source import Sender
from broker.core.store_identity import IDENTITY_REQUEST, identify_store
from broker.core.stored_rules import save_login_rules
from broker.core.will_permissions import save_will_permission
from broker.errors import (
    ClientIdentifierNotValid,
    ImplementationSpecificError,
    NotAuthorized,
    ProtocolError,
    QosNotSupported,
    QuotaExceeded,
    RetainNotSupported,
    TopicNameInvalid,
    UnsupportedProtocolVersion,
)
from broker.mqtt.client import Client
from broker.mqtt.client_state import ConnectOptions, Phase, intern_connect_options
from broker.mqtt.handlers.auth import begin_authentication
from broker.mqtt.handlers.publish import check_user_properties
from broker.mqtt.handlers.subscription_checks import check_before_resuming, start_owed_check
from broker.mqtt.refusal import encodable_properties
from broker.mqtt.session_lifecycle import (
    check_session_owner,
    earlier_hooks,
    end_session,
    publish_will,
    report_lost_backlog,
    take_over_session,
)
from broker.mqtt.state import MqttState
from broker.mqtt.window import choose_window, has_default_window
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import Connack, Connect, Properties, Will
from broker.packet.properties import Place, property_block
from broker.packet.reader import MAXIMUM_PACKET_SIZE
from broker.packet.wire import is_portable_text
from broker.runtime.diagnostics import log_event, quote
from broker.runtime.futures import start_task
from broker.session import sending
from broker.session.alias import OutboundAliases
from broker.session.attempts import Attempt
from broker.session.optional import Recheck
from broker.session.session import Session
from broker.session.will import PendingWill, set_will, set_will_client_info, will_from_connect
from broker.store.order import Action
from broker.topic.name import check_topic_name

log = logging.getLogger("broker.client")

MAX_ANNOUNCED_PACKET_BYTES: Final = 268_435_455  # paho-mqtt rejects a CONNACK with a larger value
UNUSUAL_PROPERTIES: Final = frozenset(
    {"assigned_client_identifier", "authentication_data", "response_information", "user_property"}
)


async def handle_connect(core: MqttState, client: Client, packet: Connect) -> None:
    """Validate and accept a CONNECT, or raise MqttError to refuse it."""
    if client.phase is not Phase.NEW:
        raise ProtocolError("the client sent a second CONNECT")
    core.access.check_connect_rate()
    client.client_id = packet.client_id  # for the reports of a refusal
    _check_version(core, packet)
    client.version = packet.version
    client.options = _connect_options(core, packet, packet.keep_alive)
    _check_connect(core, packet)
    has_client_id = bool(packet.client_id)
    _set_identity(core, client, packet)
    attempt = Attempt(core.attempt_clock, client, packet)
    if "authentication_method" in packet.properties:
        accept = partial(accept_connect, attempt=attempt, has_client_id=has_client_id)
        await begin_authentication(core, client, packet, accept)
    else:
        await accept_connect(core, client, packet, {}, attempt, has_client_id=has_client_id)


def _check_version(core: MqttState, packet: Connect) -> None:
    protocol = core.config.protocol
    version = packet.version
    if version is Version.MQTT_5:
        is_enabled = protocol.mqtt_5
    else:
        is_enabled = protocol.mqtt_3_1_1 if version is Version.MQTT_3_1_1 else protocol.mqtt_3_1
    if not is_enabled:
        text = f"the client's MQTT version is disabled (protocol.{version.name.lower()} = false)"
        raise UnsupportedProtocolVersion(text, version)
    if packet.bridge and not protocol.bridge_bit:
        raise UnsupportedProtocolVersion("the client is a bridge (protocol.bridge_bit = false)", version)


def _check_connect(core: MqttState, packet: Connect) -> None:
    limits = core.config.limits
    check_user_properties(core, packet.properties)
    _check_client_id_length(core, packet.client_id)
    if not packet.client_id and not _may_assign_client_id(core, packet):
        if limits.zero_length_client_id:
            raise ClientIdentifierNotValid("an empty ClientID needs MQTT 5.0, or 3.1.1 with a clean session")
        raise ClientIdentifierNotValid("the ClientID is empty (limits.zero_length_client_id = false)")
    if packet.will is not None:
        _check_will(core, packet.will)


def _check_client_id_length(core: MqttState, client_id: str) -> None:
    maximum = core.config.limits.maximum_client_id_bytes
    if len(client_id.encode()) > maximum:
        raise ClientIdentifierNotValid(
            f"the ClientID is too long (limits.maximum_client_id_bytes = {maximum})"
        )


def _may_assign_client_id(core: MqttState, packet: Connect) -> bool:
    if not core.config.limits.zero_length_client_id or packet.version is Version.MQTT_3_1:
        return False
    return packet.clean_start or packet.version is Version.MQTT_5


def _check_will(core: MqttState, will: Will) -> None:
    limits = core.config.limits
    check_topic_name(will.topic_name)
    try:
        core.admission.check_topic(will.topic_name)
    except TopicNameInvalid as error:
        raise TopicNameInvalid(f"will topic {quote(will.topic_name)}: {error}") from None
    check_user_properties(core, will.properties)
    if will.qos > limits.maximum_qos:
        raise QosNotSupported(f"the will has QoS {will.qos} (limits.maximum_qos = {limits.maximum_qos})")
    if will.retain and not limits.retain_available:
        raise RetainNotSupported("the will is retained (limits.retain_available = false)")
    core.admission.check_payload(will.payload, will.properties, "will's payload")


def _set_identity(core: MqttState, client: Client, packet: Connect) -> None:
    """Copy the client's identity from the packet. Create its ClientInfo only if something will read it."""
    claimed_name = packet.user_name  # an unverified name protects no ClientID, so it may still become one
    if core.access.replaces_names:
        core.access.apply_certificate_name(client.peer, packet)
        has_only_on_connect = core.hooks.on_connect.is_handled and not core.hooks.has_login
        if claimed_name and packet.user_name is None and has_only_on_connect:
            # The hook may be meant to verify the name. As an anonymous client, this one could lose messages.
            raise NotAuthorized(
                f"nothing on this listener verifies the User Name {quote(claimed_name)}; "
                "on_connect can only refuse, so check credentials in a LoginHook, or connect without a name"
            )
    if core.access.replaces_client_ids:
        user_name = packet.user_name or claimed_name
        packet.client_id = core.access.choose_client_id(client.peer, packet.client_id, user_name)
        _check_client_id_length(core, packet.client_id)
    client.client_id = packet.client_id
    client.user_name = packet.user_name
    method = packet.properties.get("authentication_method")
    if core.hooks.has_hooks or method is not None:
        info = client.info
        info.version = packet.version
        info.clean_start = packet.clean_start
        info.keep_alive = packet.keep_alive
        info.password = packet.password
        info.authentication_method = method
        info.session_expiry_interval = _requested_expiry(core, packet)


async def accept_connect(
    core: MqttState,
    client: Client,
    packet: Connect,
    connack_properties: dict[str, Any],
    attempt: Attempt,
    *,
    has_client_id: bool,
) -> None:
    """Authenticate the client and attach its session.

    *connack_properties* holds the last step of enhanced authentication, if there was one.
    *has_client_id* is false if the client sent an empty ClientID.
    """
    requested_id = packet.client_id
    authentication = core.access.authenticate(client, packet)
    if authentication is not None:
        await authentication
    if packet.will is not None and core.hooks.checks_publish:
        await _authorize_will(core, client, packet)
    core.access.check_quota(packet.client_id, client.user_name)
    if not packet.client_id:
        packet.client_id = core.sessions.new_client_id()
    if packet.client_id != requested_id or not has_client_id:
        check_assigned_client_id(packet.client_id)
        client.client_id = packet.client_id
        connack_properties["assigned_client_identifier"] = packet.client_id
    will = None if packet.will is None else _build_will(core, packet)

    directory = core.sessions.directory
    directory.check_available()
    async with core.turns.lock(packet.client_id), directory.claim(packet.client_id, attempt):
        changes = core.journal.change_count
        _check_store(core, packet)
        previous_hooks = await take_over_session(core, client, packet, attempt)
        if core.hooks.on_subscribe.is_handled and not packet.clean_start:
            await check_before_resuming(core, client, packet.client_id)
        resumable = await _resumable_session(core, client, packet)
        if resumable is not None and resumable.optional.source is not None:
            await directory.resume_source(resumable)
        core.access.check_quota(packet.client_id, client.user_name)  # others may have connected meanwhile
        session, present = _resume_or_create(core, client, packet, resumable)
        session.attempt_at = attempt.started_at
        _attach_session(core, client, packet, session, present, will, connack_properties, changes)

    if core.hooks.observes_connects:
        # The hooks get their own task, so that they finish even if a takeover ends this connection.
        disconnect_hooks = earlier_hooks(core, client.client_id)
        hooks = _run_connected_hooks(core, client, present, previous_hooks, disconnect_hooks)
        task = client.ensure_optional().connect_hooks_task = start_task(hooks)
        await asyncio.shield(task)


async def _authorize_will(core: MqttState, client: Client, packet: Connect) -> None:
    """Ask the hooks about the will, if the settings want that. They are asked again when it is published."""
    will = _build_will(core, packet) if core.config.protocol.authorize_will == "connect" else None
    if will is not None:
        await core.admission.authorize(Sender("will", client.client_id, client.info), will.message)


async def _run_connected_hooks(
    core: MqttState,
    client: Client,
    present: bool,
    previous_hooks: asyncio.Task[None] | None,
    disconnect_hooks: list[asyncio.Future[None]],
) -> None:
    """Call the session hooks and `on_connected`, after those of the previous connection."""
    if previous_hooks is not None:
        await previous_hooks
    if disconnect_hooks:
        # The extra period is for a read loop that is still in a hook or waits for a slow subscriber.
        periods = len(core.hooks.on_disconnect.handlers) + 1
        await asyncio.wait(disconnect_hooks, timeout=periods * core.config.capacity.hook_timeout)
    if present:
        await core.hooks.on_session_resumed(client.client_id)
    else:
        await core.hooks.on_session_created(client.client_id)
    await core.hooks.on_connected(client.info)


def _build_will(core: MqttState, packet: Connect) -> PendingWill | None:
    """Validate and return the will, which a hook may have changed."""
    try:
        will = will_from_connect(packet)
        if will is not None and core.hooks.has_hooks:
            check_topic_name(will.message.topic_name)
            property_block(will.message.properties, Place.PUBLISH)
            property_block({"will_delay_interval": will.delay}, Place.WILL)
            payload: Any = will.message.payload
            if not isinstance(payload, bytes) or will.message.qos not in (0, 1, 2):
                raise ValueError("the payload must be bytes and the QoS must be 0, 1 or 2")
    except (AttributeError, TypeError, ValueError, KeyError) as error:
        raise ImplementationSpecificError(f"on_connect set an invalid will: {error}") from error
    if will is not None and not core.budget.has_room(will.message.size):
        raise QuotaExceeded.at_limit("memory", "not enough memory for the will (capacity.maximum_bytes)")
    return will


def _check_store(core: MqttState, packet: Connect) -> None:
    """If the journal `is_strict` and failing, refuse to create or discard a persistent session."""
    if core.journal.failure is None or not core.journal.is_strict:
        return
    session = core.sessions.get(packet.client_id)
    is_stored = session is not None and session.recorder is not None and session.recorder.is_committed
    is_persistent = min(_requested_expiry(core, packet), core.config.limits.session_expiry_interval) > 0
    if (is_stored and packet.clean_start) or (is_persistent and not is_stored):
        core.journal.check_writable()


async def _resumable_session(core: MqttState, client: Client, packet: Connect) -> Session | None:
    """Return the stored session. End it instead after expiry or with Clean Start [MQTT5 3.1.2.4].

    The session of a user who can no longer log in ends too, unless this client inherits it.
    """
    session = core.sessions.get(packet.client_id)
    if session is None:
        return None
    if session.will_due <= core.clock():
        await publish_will(core, session)  # the sweep has not reached it yet
    is_expired = session.expires_at <= core.clock()
    has_other_user = not core.access.may_resume(session.user_name, client.user_name)
    if is_expired or packet.clean_start or has_other_user:
        if not is_expired:
            check_session_owner(core, session.user_name, client.user_name)
            if not packet.clean_start:
                report_lost_backlog(core, session, client)
        await end_session(core, session, "expired" if is_expired else "ended")
        return None
    return session


def _resume_or_create(
    core: MqttState, client: Client, packet: Connect, session: Session | None
) -> tuple[Session, bool]:
    """Return *session* or a new one, and the Session Present flag."""
    core.access.check_login(client, has_backlog=session is not None and session.backlog_bytes > 0)
    sessions = core.sessions
    if session is not None:
        return session, True
    if len(sessions) >= core.config.capacity.maximum_sessions:
        raise QuotaExceeded.at_limit(
            "sessions",
            f"too many sessions (capacity.maximum_sessions = {core.config.capacity.maximum_sessions})",
        )
    if not core.budget.allows(Action.NEW_SESSION):
        raise QuotaExceeded.at_limit("memory", "not enough memory for a new session (capacity.maximum_bytes)")
    if min(_requested_expiry(core, packet), core.config.limits.session_expiry_interval):
        if not core.budget.allows(
            Action.NEW_PERSISTENT_SESSION
        ):  # abandoned sessions must leave room for the others
            raise QuotaExceeded.at_limit(
                "memory", "not enough memory for a new persistent session (capacity.maximum_bytes)"
            )
        if not core.journal.try_grow(packet.client_id, packet.user_name):
            raise core.journal.full_error()
    session = sessions.create(packet.client_id)
    session.reserve_fixed_bytes(sessions.empty_session_bytes(packet.client_id, packet.user_name))
    return session, False


def _attach_session(
    core: MqttState,
    client: Client,
    packet: Connect,
    session: Session,
    present: bool,
    will: PendingWill | None,
    connack_properties: dict[str, Any],
    changes: int,
) -> None:
    """Attach the session, then send CONNACK, unfinished deliveries and queued messages.

    The CONNACK waits for the journal changes made since *changes*, unless the store is unwritable.
    """
    limits = core.config.limits
    properties = packet.properties
    session.expiry_interval = min(_requested_expiry(core, packet), limits.session_expiry_interval)
    set_will(session, will)
    recheck = Recheck.NONE
    if core.hooks.has_hooks:
        set_will_client_info(session, None if will is None else client.info)
        client.info.session_expiry_interval = session.expiry_interval
        recheck = update_rights(core, session, client.info)
    session.user_name = client.user_name
    session.version = client.version
    core.sessions.directory.attach_recorder(session)
    client.session = session
    keep_alive = _granted_keep_alive(core, packet)
    if keep_alive != packet.keep_alive:
        client.info  # noqa: B018  create it now, with the requested Keep Alive
    else:
        keep_alive = client.options.keep_alive
    if keep_alive != packet.keep_alive or core.hooks.has_hooks:  # a hook may have changed the packet
        client.options = _connect_options(core, packet, keep_alive)
    _enable_outbound_aliases(core, client, properties)
    core.clients[session.client_id] = client
    session.attach(client, choose_window(limits, packet))
    core.access.count_user(client, client.user_name)
    client.phase = Phase.CONNECTED
    client.mark_authenticated()
    if core.access.permissions is not None:
        save_will_permission(core, session)
        save_login_rules(core, session)
    if packet.version is Version.MQTT_5:
        connack_properties.update(_server_properties(core, client, packet, session))
    core.journal.fleet.count_connection(id(client.output))  # before the wait for CONNACK is counted
    if core.journal.failure is None:
        client.output.cork(core.journal.require_commit(changes))
    _send_connack(client, present and packet.version is not Version.MQTT_3_1, connack_properties)
    log_connected(client, present)
    if core.hooks.has_hooks:
        if present:
            check_resumed_session(core, session, recheck)
            start_owed_check(core, session)  # `ask_again` may have been called during the login
        core.hooks.on_connack(client.info, 0, present)
        core.hooks.on_session(session.client_id, "resumed" if present else "created", session.queued_count)
    if client.close_reason is None:  # a hook may have had an outage
        sending.send_pending(session)
    for callback in core.on_session_attached:
        callback(session, packet)
    core.access.devices.arrive(session.client_id, client.describe_visit)


def _send_connack(client: Client, present: bool, properties: dict[str, Any]) -> None:
    """Send a successful CONNACK. Most clients get the same bytes, which are encoded once."""
    is_usual = client.options.maximum_packet_size is None and UNUSUAL_PROPERTIES.isdisjoint(properties)
    if is_usual:
        client.output.put_control(_encode_connack(client.version, present, tuple(properties.items())))
    else:
        client.send(Connack(present, 0, properties))


@lru_cache(maxsize=64)
def _encode_connack(version: Version, present: bool, properties: tuple[tuple[str, Any], ...]) -> bytes:
    return encode(Connack(present, 0, dict(properties)), version)


def log_connected(client: Client, present: bool) -> None:
    if log.isEnabledFor(logging.INFO):
        address = client.peer.address
        kind = "resumed" if present else "new session"
        client_id = quote(client.client_id)
        user = "" if client.user_name is None else f" as user {quote(client.user_name)}"
        log_event(log, "connected %s from %s (%s, %s)%s", client_id, address, client.version.name, kind, user)


def _enable_outbound_aliases(core: MqttState, client: Client, properties: Properties) -> None:
    limits = core.config.limits
    allowed = min(properties.get("topic_alias_maximum", 0), limits.outbound_topic_alias_maximum)
    if allowed:
        client.ensure_optional().outbound_aliases = OutboundAliases(allowed)


def _connect_options(core: MqttState, packet: Connect, keep_alive: int) -> ConnectOptions:
    properties = packet.properties
    return intern_connect_options(
        packet.clean_start,
        keep_alive,
        _requested_expiry(core, packet),
        properties.get("maximum_packet_size"),
        bool(properties.get("request_problem_information", 1)),
        packet.bridge,
        has_default_window(packet),
    )


def _requested_expiry(core: MqttState, packet: Connect) -> int:
    if packet.version is Version.MQTT_5:
        interval: int = packet.properties.get("session_expiry_interval", 0)
        return interval
    return 0 if packet.clean_start else core.config.limits.session_expiry_interval_3x


def _granted_keep_alive(core: MqttState, packet: Connect) -> int:
    """Return the client's Keep Alive, capped by `limits.server_keep_alive` [MQTT5 3.2.2.3.14]."""
    limits = core.config.limits
    maximum = limits.server_keep_alive
    applies = packet.version is Version.MQTT_5 or limits.server_keep_alive_3x
    if maximum and applies and not 0 < packet.keep_alive <= maximum:
        return maximum
    return packet.keep_alive


def limit_properties(limits: Limits) -> dict[str, Any]:
    """Return the CONNACK properties for the limits that differ from the defaults [MQTT5 3.2.2.3]."""
    properties: dict[str, Any] = {}
    if limits.receive_maximum < 65535:
        properties["receive_maximum"] = limits.receive_maximum
    if limits.maximum_qos < 2:
        properties["maximum_qos"] = limits.maximum_qos
    if limits.maximum_packet_size < MAXIMUM_PACKET_SIZE:
        properties["maximum_packet_size"] = min(limits.maximum_packet_size, MAX_ANNOUNCED_PACKET_BYTES)
    if limits.topic_alias_maximum:
        properties["topic_alias_maximum"] = limits.topic_alias_maximum
    for feature in (
        "retain_available",
        "wildcard_subscription_available",
        "subscription_identifier_available",
        "shared_subscription_available",
    ):
        if not getattr(limits, feature):
            properties[feature] = 0
    return properties


def _server_properties(core: MqttState, client: Client, packet: Connect, session: Session) -> dict[str, Any]:
    """Return the CONNACK properties for this client."""
    properties = dict(core.limit_properties)
    if core.sessions.directory.is_shared:
        storable = core.sessions.directory.maximum_packet_size
        properties["maximum_packet_size"] = min(storable, properties.get("maximum_packet_size", storable))
    unchecked: dict[str, Any] = {}  # from hooks and settings, so possibly not encodable
    if session.expiry_interval != client.options.session_expiry_interval:
        properties["session_expiry_interval"] = session.expiry_interval
    if client.options.keep_alive != packet.keep_alive:
        properties["server_keep_alive"] = client.options.keep_alive
    template = core.config.protocol.response_information
    if template and packet.properties.get("request_response_information"):
        information = template.replace("{client_id}", client.client_id)
        if is_portable_text(information):
            unchecked["response_information"] = information
        else:
            log.warning(
                "%s is left out of CONNACK, because clients reject control characters and U+FEFF "
                "(protocol.response_information)",
                quote(information),
            )
    has_auth_hooks = core.hooks.on_connect.is_handled or "authentication_method" in packet.properties
    if has_auth_hooks and client.info.user_properties:
        unchecked["user_property"] = list(client.info.user_properties)
    if IDENTITY_REQUEST in packet.properties.get("user_property", ()) and (answer := identify_store(core)):
        unchecked["user_property"] = [*unchecked.get("user_property", ()), *answer]
    return properties | encodable_properties(unchecked, Place.CONNACK) if unchecked else properties

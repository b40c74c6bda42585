"""Connect to one address of a bridge, and adapt CONNECT to what the remote broker allows."""

from __future__ import annotations

import asyncio
import ssl
from typing import Final

from broker.bridge.context import BridgeContext, log
from broker.bridge.progress import MAX_PUBLISH_ID
from broker.config.bridge import Bridge, parse_remote_address
from broker.core.store_identity import IDENTITY_REQUEST
from broker.errors import ConfigError, ReasonCode
from broker.outgoing.mqtt import ConnectRefused, OutgoingConnection, connect, tls_context
from broker.packet.packets import Connect, Will
from broker.packet.raw import MAX_PACKET_ID
from broker.runtime.timing import sleep
from broker.session.session import NEVER_EXPIRES_INTERVAL

RECEIVE_MAXIMUM: Final = 1000
MAX_CONNECT_SECONDS: Final = 30
MAX_PAUSE_SECONDS: Final = 1.0  # between attempts with and without the User Property
TOPIC_AND_PROPERTIES_BYTES: Final = 128 << 10  # the Receiver applies the local limit to the payload


def load_tls_files(settings: Bridge) -> ssl.SSLContext:
    """Return the bridge's TLS context. This blocks. Raise ConfigError."""
    try:
        return tls_context(
            settings.ca,
            settings.certificate,
            settings.key,
            check_hostname=settings.check_hostname,
            alpn=settings.alpn,
            ciphers=settings.ciphers,
        )
    except ConfigError as error:
        raise ConfigError(f"bridge {settings.name}: {error}") from None


class Dialer:
    def __init__(self, context: BridgeContext, url: str) -> None:
        self._context = context
        self.address = parse_remote_address(url)
        self.store_key = f"{context.note_key}/store/{self.address}"  # the note with a remote store's identity
        self._refuses_property = False  # the remote broker has accepted CONNECT only without a User Property
        self._has_trial_session = False  # the remote session began with a trial connection

    async def dial(self) -> OutgoingConnection:
        """Return an accepted connection. Raise OSError, or ConfigError if the TLS files are unreadable.

        Each call begins with the configured options and files, because the remote broker or they may change.
        """
        connection = await self._negotiate()
        if self._has_trial_session:
            self._has_trial_session = False
            connection.connack.session_present = False
        return connection

    async def _negotiate(self) -> OutgoingConnection:
        """Connect, and ask for the identity of the remote store if that is allowed.

        Azure Event Grid answers 0x83 to the User Property that carries this question. A pybroker
        gives the same code for a passing failure, and must still be asked. So the first connection without
        the property is only a trial, after which the property gets one more attempt. A connection that
        resumes a session is kept, because the session's QoS 0 messages would be lost with it.
        """
        context = self._context
        pause = min(context.settings.retry_delay, MAX_PAUSE_SECONDS)
        while True:
            try:
                connection = await self._connect(asks_for_store=True)
            except ConnectRefused as refusal:
                is_pybroker = context.core.notes.get(self.store_key) is not None
                if is_pybroker or refusal.reason_code != ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR:
                    raise
                log.info("bridge %s: %s; trying without a User Property", context.settings.name, refusal)
            else:
                self._refuses_property = False
                return connection
            await sleep(pause)
            connection = await self._connect(asks_for_store=False)
            if self._refuses_property or connection.connack.session_present:
                return connection
            self._refuses_property = True
            self._has_trial_session = True
            await connection.close()
            await sleep(pause)

    async def _connect(self, asks_for_store: bool) -> OutgoingConnection:
        context = self._context
        settings = context.settings
        tls = await asyncio.to_thread(load_tls_files, settings) if self.address.uses_tls else None
        packet = self._build_packet(asks_for_store)
        timeout = min(2 * settings.keep_alive, MAX_CONNECT_SECONDS)
        # CONNECT does not announce the limit, because the remote broker would then drop a message unnoticed.
        maximum_bytes = context.core.config.limits.maximum_packet_size + TOPIC_AND_PROPERTIES_BYTES
        while True:
            try:
                connection = await connect(
                    self.address,
                    packet,
                    tls=tls,
                    timeout=timeout,
                    strict=context.is_strict,
                    maximum_bytes=maximum_bytes,
                )
            except ConnectRefused as refusal:
                change = _adapt(packet, refusal.reason_code)
                if not change:
                    raise
                log.info("bridge %s: %s; trying %s", settings.name, refusal, change)
            else:
                connection.request_ids = range(MAX_PUBLISH_ID + 1, MAX_PACKET_ID + 1)
                return connection

    def _build_packet(self, asks_for_store: bool) -> Connect:
        context = self._context
        settings = context.settings
        return Connect(
            client_id=context.identity.client_id,
            version=context.version,
            clean_start=settings.clean_start,
            keep_alive=settings.keep_alive,
            user_name=settings.user_name or None,
            password=settings.password.encode() or None,
            will=Will(context.state_topic, b"0", 1, settings.retain) if context.state_topic else None,
            properties={
                "session_expiry_interval": 0 if settings.clean_start else NEVER_EXPIRES_INTERVAL,
                "receive_maximum": RECEIVE_MAXIMUM,
                "user_property": [IDENTITY_REQUEST] if asks_for_store else [],
            },
            bridge=settings.bridge_bit and not context.is_v5,
        )


def _adapt(packet: Connect, reason_code: int | None) -> str:
    """Remove the refused option from *packet* and describe the change, or return "" if there is none."""
    will = packet.will
    if reason_code == ReasonCode.UNSUPPORTED_PROTOCOL_VERSION and packet.bridge:
        packet.bridge = False
        return "without the bridge bit"
    if reason_code == ReasonCode.QOS_NOT_SUPPORTED and will is not None and will.qos:
        will.qos = 0
        return "a will with QoS 0"
    if reason_code == ReasonCode.RETAIN_NOT_SUPPORTED and will is not None and will.retain:
        will.retain = False
        return "a will without RETAIN"
    return ""

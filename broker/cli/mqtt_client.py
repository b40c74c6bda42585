"""The flags and the connection that `pybroker pub` and `pybroker sub` share."""

from __future__ import annotations

import argparse
import contextlib
import os
import secrets
import ssl
import sys
from collections.abc import AsyncIterator, Callable, Iterator

from broker.cli.init import port_number
from broker.config.bridge import RemoteAddress
from broker.errors import BrokerError, ConfigError, MqttError, ReasonCode
from broker.outgoing.mqtt import ConnectionEnded, OutgoingConnection, connect, tls_context
from broker.outgoing.mqtt.connection import Incoming
from broker.packet.enums import Version
from broker.packet.packets import Connect
from broker.runtime.futures import start_task
from broker.transport.address import DEFAULT_PORTS

PASSWORD_VARIABLE = "MQTT_PASSWORD"
TEXT_FLAGS = ("-t", "-m", "-i", "-u", "-P")
KEEP_ALIVE_SECONDS = 60
MQTT_5_TIMEOUT_SECONDS = 5.0
NEVER_EXPIRES = 0xFFFFFFFF


def add_connection_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--help", action="help", help="show this help message and exit")
    add = parser.add_argument_group("connection").add_argument
    add("-h", "--host", default="localhost", help="the broker's name or address (default: %(default)s)")
    add("-p", dest="port", type=port_number, help="default: 1883, or 8883 with --cafile; 8883 implies TLS")
    add("--cafile", metavar="FILE", default="", help="use TLS, and trust the authorities in this file")
    add("-u", dest="user_name", metavar="USER", help="the user name")
    add("-P", dest="password", help=f"the password (default: ${PASSWORD_VARIABLE}, if set)")
    add("-i", dest="client_id", metavar="ID", help="the ClientID (default: a random one)")
    add("-c", dest="is_persistent", action="store_true", help="resume and keep the session; needs -i")


def attach_values(words: list[str]) -> list[str]:
    """Turn `-m -x` into `-m=-x`, because argparse would take the value for a flag."""
    attached: list[str] = []
    for word in words:
        if attached and attached[-1] in TEXT_FLAGS and word.startswith("-") and word != "--":
            attached[-1] += f"={word}"
        else:
            attached.append(word)
    return attached


def topic_type(check: Callable[[str], None]) -> Callable[[str], str]:
    """Return an argparse type for the topics that pass *check*."""

    def topic(text: str) -> str:
        try:
            check(text)
        except MqttError as error:
            raise argparse.ArgumentTypeError(str(error)) from None
        return text

    return topic


@contextlib.asynccontextmanager
async def connected(args: argparse.Namespace) -> AsyncIterator[OutgoingConnection]:
    """Connect as the flags say, and disconnect afterwards. Raise BrokerError if the connection fails."""
    if not args.host or "/" in args.host:
        raise ConfigError(f"-h must be a host name or an IP address, got {args.host!r}")
    uses_tls = bool(args.cafile) or args.port == DEFAULT_PORTS["tls"]
    port = args.port or DEFAULT_PORTS["tls" if uses_tls else "tcp"]
    address = RemoteAddress(args.host, port, uses_tls, websocket_path="")
    tls = tls_context(args.cafile) if uses_tls else None
    try:
        connection = await _connect(address, _connect_packet(args), tls)
    except (OSError, ValueError) as error:
        raise BrokerError(f"cannot connect to {address}: {_describe_failure(error, uses_tls)}") from None
    try:
        yield connection
    except ConnectionEnded as error:
        raise BrokerError(str(error)) from None
    finally:
        await connection.close()


def _connect_packet(args: argparse.Namespace) -> Connect:
    if args.is_persistent and not args.client_id:
        raise ConfigError("-c needs -i, because the ClientID names the session")
    password = args.password
    if password is not None and args.user_name is None:
        raise ConfigError("-P needs -u")
    if password is None and args.user_name is not None:
        password = os.environ.get(PASSWORD_VARIABLE) or None
    properties = {"receive_maximum": 65535}  # without one, a broker may send only 20 messages at a time
    if args.is_persistent:
        properties["session_expiry_interval"] = NEVER_EXPIRES
    return Connect(
        args.client_id or f"pybroker{secrets.token_hex(7)}",  # a form that servers must allow [MQTT-3.1.3-5]
        clean_start=not args.is_persistent,
        keep_alive=KEEP_ALIVE_SECONDS,
        user_name=args.user_name,
        password=None if password is None else os.fsencode(password),
        properties=properties,
    )


async def _connect(address: RemoteAddress, packet: Connect, tls: ssl.SSLContext | None) -> OutgoingConnection:
    """Prefer MQTT 5, in which a server can refuse a message.

    An older server may just close the socket. amqtt misreads the packet, and may wait for more of it.
    """
    was_silent = False
    try:
        return await connect(address, packet, tls=tls, timeout=MQTT_5_TIMEOUT_SECONDS)
    except TimeoutError:
        was_silent = True
    except ConnectionEnded as error:
        if error.reason_code not in (None, ReasonCode.UNSUPPORTED_PROTOCOL_VERSION):
            raise
    packet.version = Version.MQTT_3_1_1
    packet.properties = {}
    connection = await connect(address, packet, tls=tls)
    if was_silent:  # the server may only have been slow
        print(
            "pybroker: no answer to MQTT 5; using MQTT 3.1.1, which hides a refused message", file=sys.stderr
        )
    return connection


def _describe_failure(error: OSError | ValueError, uses_tls: bool) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the certificate is not trusted ({error.verify_message.rstrip('.')}); check --cafile and -h"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused; check that the broker runs"
    if isinstance(error, ConnectionEnded) and error.reason_code is None and not uses_tls:
        return f"{error}; if the port uses TLS, add --cafile"
    return str(error) or "the server closed the connection"


@contextlib.contextmanager
def collect_messages(connection: OutgoingConnection) -> Iterator[list[Incoming]]:
    """Keep reading during a request, whose answer may be behind the backlog of a resumed session."""
    packets: list[Incoming] = []

    async def read() -> None:
        with contextlib.suppress(ConnectionEnded):
            while True:
                packets.extend(await connection.receive())

    reading = start_task(read())
    try:
        yield packets
    finally:
        reading.cancel()

"""Open a client connection over TCP, TLS or WebSocket."""

from __future__ import annotations

import asyncio
import os
import ssl
from typing import Final

from broker.config.bridge import ADDRESS_FORMS, RemoteAddress, parse_remote_address
from broker.outgoing.mqtt.connection import OutgoingConnection
from broker.outgoing.sockets import open_socket
from broker.outgoing.tls import tls_context
from broker.outgoing.websocket import MAX_MESSAGE_BYTES, ClientSocket
from broker.packet.packets import Connect
from broker.packet.reader import MAXIMUM_PACKET_SIZE
from broker.transport.frames import Text
from broker.transport.websocket_protocol import WebSocketProtocol

CONNECT_TIMEOUT_SECONDS: Final = 30.0


async def connect(
    address: str | RemoteAddress,
    packet: Connect,
    *,
    tls: ssl.SSLContext | None = None,
    timeout: float = CONNECT_TIMEOUT_SECONDS,
    strict: bool = False,
    maximum_bytes: int = MAXIMUM_PACKET_SIZE,
) -> OutgoingConnection:
    """Send *packet* to the server at a `tcp://`, `tls://`, `ws://` or `wss://` URL, and wait for CONNACK.

    Without *tls*, an encrypted connection trusts the system's authorities. With *strict*, a message with a
    control character in its topic or properties arrives as an InvalidPublish. So does a message that would
    need a buffer of more than *maximum_bytes*.

    Raise ValueError for an invalid address or packet, and OSError if the connection fails. ConnectRefused
    and TimeoutError are among its subclasses.
    """
    if isinstance(address, str):
        try:
            address = parse_remote_address(address)
        except ValueError:
            raise ValueError(f"expected an address {ADDRESS_FORMS}") from None
    if tls is not None and not address.uses_tls:
        raise ValueError("an SSL context needs a tls:// or wss:// URL")
    if tls is None and address.uses_tls:
        tls = await asyncio.to_thread(tls_context)
    websocket = None
    if address.websocket_path:
        websocket = WebSocketProtocol(MAX_MESSAGE_BYTES, refused_type=Text, make_mask=lambda: os.urandom(4))
    connection = OutgoingConnection(packet, strict, websocket, maximum_bytes)
    deadline = asyncio.timeout(timeout)
    try:
        async with deadline:
            await _open(connection, address, tls)
            await connection.wait_accepted()
    except BaseException as error:
        connection.abort()
        if isinstance(error, TimeoutError) and deadline.expired():
            raise TimeoutError(f"the server has not accepted the connection within {timeout:g} s") from None
        raise
    return connection


async def _open(connection: OutgoingConnection, address: RemoteAddress, tls: ssl.SSLContext | None) -> None:
    if not address.websocket_path:
        loop = asyncio.get_running_loop()
        sock = await open_socket(address.host, address.port)
        name = address.host if tls else None
        await loop.create_connection(lambda: connection, sock=sock, ssl=tls, server_hostname=name)
        return
    scheme, default_port = ("wss", 443) if address.uses_tls else ("ws", 80)
    host = str(address).removesuffix(f":{default_port}")  # a signed URL covers the Host header
    url = f"{scheme}://{host}{address.websocket_path}"
    socket = await ClientSocket.connect(url, {"Sec-WebSocket-Protocol": "mqtt"}, tls)
    transport = socket.writer.transport
    if transport.is_closing():
        raise ConnectionError("the server closed the connection")
    connection.owner = socket
    transport.set_protocol(connection)
    connection.connection_made(transport)

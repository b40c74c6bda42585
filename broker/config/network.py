"""Listener settings."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import Annotated, Literal

from broker.config.paths import resolve_path
from broker.config.schema import BYTES, MIB, Between, FilePath, Like, Resolver, Section, Timeout
from broker.errors import ConfigError
from broker.transport.listen import parse_address

_FULL_ADDRESS = r"(tcp|tls|ws|wss)://.+|unix:.+|memory:"


def _resolve_address(url: str, folder: str) -> str:
    """Expand a short form such as "1883", and resolve the path of a Unix socket."""
    if url.startswith("unix:"):
        if folder and folder == os.getcwd():
            folder = ""  # the absolute path could exceed the length limit of socket paths
        return "unix:" + resolve_path(url.removeprefix("unix:"), folder)
    if re.fullmatch(_FULL_ADDRESS, url):
        return url
    try:
        return str(parse_address(url))
    except ConfigError as error:
        raise ValueError(f"an address like tcp://host:port ({error})") from None


Listen = Annotated[
    tuple[str, ...],
    Like(_FULL_ADDRESS, 'addresses like "tcp://host:port", "wss://host:port/path" or "unix:/path"'),
    Resolver(_resolve_address),
]
Origins = Annotated[
    tuple[str, ...], Like(r"[^\s/]+(://[^\s/]+)?", 'origins like "https://host", with no path')
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Transport(Section):
    """Socket I/O."""

    engine: Literal["auto", "epoll", "asyncio"] = "auto"
    """`epoll` is the broker's own engine for Linux and costs less per connection. `asyncio` uses the event
    loop's transports. `auto` picks `epoll` where it is available."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tls(Section):
    """Settings for `tls://` and `wss://` listeners. See [transports.md](transports.md)."""

    certificate: FilePath = ""
    """PEM file with the server certificate, followed by any intermediate certificates."""
    key: FilePath = ""
    """PEM file with the private key. If empty, the key is read from the certificate file."""
    client_ca: FilePath = ""
    """PEM file with the authorities that sign client certificates."""
    client_certificates: Literal["none", "optional", "required"] = "none"
    """Whether clients must present a certificate."""
    user_name: Literal["connect", "common_name", "san"] = "connect"
    """Source of the user name of a client with a certificate: its CONNECT packet, the Common Name, or the
    first Subject Alternative Name."""
    minimum_version: Literal["1.2", "1.3"] = "1.2"
    """Oldest TLS version to accept."""
    ciphers: str = ""
    """OpenSSL cipher list for TLS 1.2. Empty uses Python's default."""
    handshake_timeout: Timeout = 10.0
    """Time allowed for the TLS handshake, and again for a WebSocket's HTTP request."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WebSocket(Section):
    """Settings for `ws://` and `wss://` listeners."""

    origins: Origins = ()
    """Origins of the web pages that may connect. An empty list or `*` allows all."""
    require_subprotocol: bool = True
    """Refuse clients that offer neither the `mqtt` nor the `mqttv3.1` subprotocol."""
    maximum_header_size: Annotated[int, Between(256, MIB), BYTES] = 16384
    """Maximum size of the HTTP request line and headers."""

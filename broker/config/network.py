"""Listener settings."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from broker.config.schema import (
    MIB,
    Between,
    Like,
    Section,
    Timeout,
)

Listen = Annotated[
    tuple[str, ...],
    Like(
        r"(tcp|tls|ws|wss)://.+|unix:.+|memory:",
        "addresses tcp://host:port, tls://host:port, ws://host:port/path, wss://host:port/path or unix:/path",
    ),
]
Origins = Annotated[tuple[str, ...], Like(r"[^\s/]+(://[^\s/]+)?", "origins like https://host, no path")]


@dataclass(frozen=True, slots=True, kw_only=True)
class Transport(Section):
    """How bytes come and go."""

    engine: Literal["auto", "epoll", "asyncio"] = "auto"  # for sockets; auto: epoll where there is one


@dataclass(frozen=True, slots=True, kw_only=True)
class Tls(Section):
    """Files of the `tls://` and `wss://` listeners."""

    certificate: str = ""  # PEM chain
    key: str = ""  # PEM; empty: in the certificate file
    client_ca: str = ""  # PEM of the authorities that sign client certificates
    client_certificates: Literal["none", "optional", "required"] = "none"
    user_name: Literal["connect", "common_name", "san"] = "connect"  # where a client's User Name is from
    minimum_version: Literal["1.2", "1.3"] = "1.2"
    ciphers: str = ""
    handshake_timeout: Timeout = 10.0  # seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class WebSocket(Section):
    """The `ws://` and `wss://` listeners."""

    origins: Origins = ()  # allowed Origin values; empty: all
    require_subprotocol: bool = True
    maximum_header_size: Annotated[int, Between(256, MIB)] = 16384  # bytes of the HTTP request head

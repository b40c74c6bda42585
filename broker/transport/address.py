"""Parse listen addresses such as `tcp://0.0.0.0:1883`."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from urllib.parse import SplitResult, urlsplit

from broker.errors import ConfigError
from broker.runtime import system
from broker.transport.base import host_port

# The registered ports of MQTT. None is registered for MQTT over WebSocket: these two are customary.
DEFAULT_PORTS = {"tcp": 1883, "tls": 8883, "ws": 8083, "wss": 8084}
SCHEME_ALIASES = {"mqtt": "tcp", "mqtts": "tls"}
MAX_UNIX_PATH_BYTES = 107  # the size of the path in sockaddr_un


@dataclass(frozen=True, slots=True, kw_only=True)
class Address:
    """A parsed listen address. *host* is empty for all interfaces of both families."""

    scheme: str  # tcp, tls, ws, wss or unix
    host: str = ""
    port: int = 0
    path: str = ""  # of the socket file, or of the URL for WebSocket

    @property
    def encrypted(self) -> bool:
        return self.scheme in ("tls", "wss")

    @property
    def websocket(self) -> bool:
        return self.scheme in ("ws", "wss")

    def __str__(self) -> str:
        """Return the URL in a form that `parse_address` accepts."""
        if self.scheme == "unix":
            return f"unix:{self.path}"
        return f"{self.scheme}://{host_port(self.host or '*', self.port)}{self.path}"


def parse_address(url: str) -> Address:
    """Parse a listen address. Raise ConfigError.

    Accepts `tcp://` or `mqtt://`, `tls://` or `mqtts://`, `ws://`, `wss://`, `unix:/path`, `host:port`
    (TCP) and a bare port (TCP on loopback). A missing host or `*` means every interface.
    """
    if url.startswith("unix:"):
        return _parse_unix(url)
    try:
        parts = urlsplit(_expand_short_form(url))
    except ValueError:
        raise _invalid(url, "the host is invalid; put IPv6 in brackets, as in tcp://[::1]:1883") from None
    scheme = SCHEME_ALIASES.get(parts.scheme, parts.scheme)
    if scheme not in DEFAULT_PORTS:
        raise _unknown_form(url)
    _check_parts(url, parts._replace(scheme=scheme))
    port = _parse_port(url, parts)
    host = parts.hostname or ""
    if host.isdigit() and port is None:
        raise _invalid(url, f"{host} is not a host; for that port, write {scheme}://127.0.0.1:{host}")
    return Address(
        scheme=scheme,
        host="" if host == "*" else host,
        port=DEFAULT_PORTS[scheme] if port is None else port,
        path=parts.path,
    )


def _expand_short_form(url: str) -> str:
    if "://" in url:
        return url
    if re.fullmatch(r"-?[0-9]+", url):
        return f"tcp://127.0.0.1:{url}"
    first, colon, rest = url.partition(":")
    if not colon or not rest or first.lower() in (*DEFAULT_PORTS, *SCHEME_ALIASES):
        raise _unknown_form(url)
    return f"tcp://{url}"


def _parse_port(url: str, parts: SplitResult) -> int | None:
    if parts.netloc.rpartition("]")[2].count(":") > 1:
        raise _invalid(url, "put IPv6 in brackets, as in tcp://[::1]:1883")
    try:
        return parts.port
    except ValueError:
        raise _invalid(url, "the port must be a number from 0 to 65535") from None


def _unknown_form(url: str) -> ConfigError:
    return _invalid(
        url, "it must begin with tcp://, tls://, ws://, wss:// or unix:, or be HOST:PORT or a port number"
    )


def _parse_unix(url: str) -> Address:
    if not system.has_unix_sockets():
        raise _invalid(url, "this system has no Unix sockets; use tcp://127.0.0.1:1883")
    path = url.removeprefix("unix:")
    if path.startswith("///"):
        path = path[2:]
    if not path or path.startswith("//") or path.endswith("/") or "\0" in path:
        raise _invalid(url, "give the path of a socket file, as in unix:/run/pybroker.sock")
    if len(os.fsencode(path)) > MAX_UNIX_PATH_BYTES:
        raise _invalid(url, f"the path of a socket file has at most {MAX_UNIX_PATH_BYTES} bytes")
    return Address(scheme="unix", path=path)


def _check_parts(url: str, parts: SplitResult) -> None:
    if parts.username is not None or parts.password is not None:
        raise _invalid(url, "a listen address has no user name or password; remove the part before @")
    if parts.query or parts.fragment:
        raise _invalid(url, "a listen address has no ? and no #")
    if parts.path not in ("", "/") and parts.scheme in ("tcp", "tls"):
        raise _invalid(url, "only ws:// and wss:// have a path; remove it")
    if any(character.isspace() for character in url):
        raise _invalid(url, "remove the white space")


def _invalid(url: str, why: str) -> ConfigError:
    return ConfigError(f"listen address {url!r} cannot be used: {why}")

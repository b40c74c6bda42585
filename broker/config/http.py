"""The [http] section."""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Annotated

from broker.config.schema import HIDDEN, BadSetting, FilePath, Like, Resolver, Section
from broker.errors import ConfigError
from broker.transport.address import Address, parse_address

DEFAULT_HTTP_PORT = 9883

Token = Annotated[str, Like(r"([!-~]{16,})?", "16 or more ASCII characters without spaces")]


def parse_http_address(text: str) -> Address:
    """Parse a port on loopback, HOST:PORT, or an http:// or https:// URL. Raise ValueError."""
    scheme, _, authority = text.rpartition("://")
    authority = authority.removesuffix("/")
    scheme = scheme.lower() or "http"
    if authority.isdecimal():
        authority = f"127.0.0.1:{authority}"
    elif authority and ":" not in authority.rpartition("]")[2]:
        authority += f":{DEFAULT_HTTP_PORT}"
    if scheme in ("http", "https") and authority and not authority.endswith(":"):
        try:
            return replace(parse_address(f"tcp://{authority}"), scheme=scheme, path="")
        except ConfigError:
            pass
    raise ValueError('a port, "HOST:PORT", or an http:// or https:// URL without a path')


def _resolve_address(text: str, folder: str) -> str:
    return text and str(parse_http_address(text))


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Http(Section):
    """The dashboard, metrics and admin API. See [monitoring.md](../operations/monitoring.md)."""

    listen: Annotated[str, Resolver(_resolve_address)] = ""
    """A port on loopback, `HOST:PORT`, or an `http://` or `https://` URL. Empty disables the listener. The
    flag `--http` sets this."""
    socket: FilePath = ""
    """The Unix socket for `pybroker ctl`, which only the broker's user and root can open. If empty, it
    is beside the store. An embedded broker without a store then has none."""
    token: Token = field(default="", repr=False)
    """The bearer token that grants full access. Without one, the API serves only requests from this machine,
    and only while the broker has no login."""
    read_token: Token = field(default="", repr=False)
    """A bearer token for monitoring. It can read everything, including payloads, and change nothing."""
    trust_loopback: bool = True
    """With `false`, the broker needs `token` or `read_token` to start. Tokens apply to this machine too."""

    @property
    def encrypted(self) -> bool:
        return self.listen.startswith("https:")

    def validate(self) -> None:
        if self.listen and not self.trust_loopback and not (self.token or self.read_token):
            raise BadSetting("http.trust_loopback", False, "true, or http.token must be set")
        if self.read_token and self.read_token == self.token:
            raise BadSetting("http.read_token", HIDDEN, "different from http.token")


def placeholder_warnings(settings: Http) -> Iterator[str]:
    """Yield a warning for each token that was evidently copied from an example."""
    for name in ("token", "read_token"):
        if re.search("your.?token|token.?here|change.?me", getattr(settings, name), re.IGNORECASE):
            yield f"http.{name} is a placeholder that anybody can guess; make one with `openssl rand -hex 24`"

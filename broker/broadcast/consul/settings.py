"""Read the environment variables of Consul's own command.

The client certificate is for an agent with `verify_incoming_https`. CONSUL_HTTP_AUTH is USER:PASSWORD for a
proxy with HTTP Basic authentication, and CONSUL_HTTP_SSL_VERIFY=false accepts any certificate.
"""

from __future__ import annotations

import base64
import os
import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn
from urllib.parse import urlsplit

from broker.errors import ConfigError
from broker.outgoing.tls import tls_context
from broker.runtime.diagnostics import quote

DEFAULT_PORT = 8500
TOKEN_HEADER = "X-Consul-Token"
BOOLEANS = {"1": True, "t": True, "true": True, "0": False, "f": False, "false": False}


@dataclass(frozen=True, slots=True)
class Address:
    scheme: str
    base_url: str
    socket_path: str = ""

    def __str__(self) -> str:
        return f"unix://{self.socket_path}" if self.socket_path else self.base_url


def parse_address(url: str | None) -> Address:
    """Return the address in *url*, or else in CONSUL_HTTP_ADDR, or that of the local agent."""
    if url is None:
        url = _variable("CONSUL_HTTP_ADDR") or "127.0.0.1"
    url = url.strip()
    if url.startswith("unix://") and (path := url.removeprefix("unix://")):
        return Address("unix", "http://localhost", os.path.abspath(path))
    if "@" in url:
        raise ConfigError(
            "the Consul address must not contain credentials: set CONSUL_HTTP_TOKEN or CONSUL_HTTP_AUTH"
        )
    invalid = ConfigError(
        f"invalid Consul address {quote(url)}: expected http://HOST:PORT, https://HOST:PORT or unix:///PATH"
    )
    try:
        parts = urlsplit(url if "://" in url else f"//{url}")
        default_port = {"http": 80, "https": 443, "": DEFAULT_PORT}[parts.scheme]
        port = default_port if parts.port is None else parts.port
    except (KeyError, ValueError):
        raise invalid from None
    host = parts.hostname
    if not host or not port or " " in host or parts.query:
        raise invalid
    scheme = parts.scheme or ("https" if BOOLEANS.get(_variable("CONSUL_HTTP_SSL").lower()) else "http")
    if ":" in host:
        host = f"[{host}]"
    return Address(scheme, f"{scheme}://{host}:{port}{parts.path.rstrip('/')}")


def read_credentials(token: str | None) -> dict[str, str]:
    """Return the headers that authenticate a request. *token* overrides the environment."""
    token = (_read_token_file() or _variable("CONSUL_HTTP_TOKEN")) if token is None else token.strip()
    if not (token.isascii() and token.isprintable()):
        raise ConfigError("the Consul token must consist of printable ASCII characters")
    headers = {TOKEN_HEADER: token} if token else {}
    if login := os.environ.get("CONSUL_HTTP_AUTH"):
        encoded = base64.b64encode(os.fsencode(login if ":" in login else f"{login}:"))
        headers["Authorization"] = f"Basic {encoded.decode()}"
    return headers


def read_scope() -> dict[str, str]:
    """Return the query parameters that select a namespace and a partition."""
    scope = {"ns": _variable("CONSUL_NAMESPACE"), "partition": _variable("CONSUL_PARTITION")}
    return {name: value for name, value in scope.items() if value}


class Tls:
    """The settings for HTTPS. Files are read by `make_context`."""

    def __init__(self, ca_file: str | None) -> None:
        self._ca_file = os.fspath(ca_file) if ca_file else _variable("CONSUL_CACERT")
        self._ca_folder = _variable("CONSUL_CAPATH")
        self._certificate = _variable("CONSUL_CLIENT_CERT")
        self._key = _variable("CONSUL_CLIENT_KEY")
        if self._key and not self._certificate:
            raise ConfigError("CONSUL_CLIENT_KEY needs CONSUL_CLIENT_CERT")
        verify = _variable("CONSUL_HTTP_SSL_VERIFY") or "true"
        if verify.lower() not in BOOLEANS:
            raise ConfigError(f"CONSUL_HTTP_SSL_VERIFY must be true or false, got {quote(verify)}")
        self._verifies = BOOLEANS[verify.lower()]
        name = _variable("CONSUL_TLS_SERVER_NAME")
        self.server_name = (name.partition(":")[0] if name.count(":") == 1 else name) or None

    def make_context(self) -> ssl.SSLContext:
        context = tls_context()
        if not self._verifies:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        for path in self._authority_files():
            try:
                context.load_verify_locations(path)
            except OSError as error:
                raise ConfigError(f"cannot load Consul's CA file {path!r}: {error}") from None
        if self._certificate:
            try:
                context.load_cert_chain(self._certificate, self._key or None, _refuse_password)
            except OSError as error:
                files = f"CONSUL_CLIENT_CERT {self._certificate!r} with CONSUL_CLIENT_KEY {self._key!r}"
                raise ConfigError(f"cannot load {files}: {error}") from None
        return context

    def _authority_files(self) -> list[str]:
        if self._ca_file:
            return [self._ca_file]
        if not self._ca_folder:
            return []
        # OpenSSL would look only for hashed file names. Consul reads every file.
        paths = [str(path) for path in Path(self._ca_folder).rglob("*") if path.is_file()]
        if not paths:
            raise ConfigError(f"CONSUL_CAPATH {self._ca_folder!r} is not a folder with certificates")
        return paths


def _refuse_password() -> NoReturn:
    raise ConfigError("CONSUL_CLIENT_KEY must not be encrypted")  # OpenSSL would prompt for the password


def _read_token_file() -> str:
    path = _variable("CONSUL_HTTP_TOKEN_FILE")
    if not path:
        return ""
    try:
        return Path(path).read_text("utf-8-sig", "replace").strip()
    except OSError as error:
        raise ConfigError(f"cannot read CONSUL_HTTP_TOKEN_FILE {path!r}: {error.strerror}") from None


def _variable(name: str) -> str:
    return os.environ.get(name, "").strip()

"""A blocking HTTP or HTTPS connection. It uses no proxy and follows no redirect."""

from __future__ import annotations

import ssl
from http.client import HTTPConnection

from broker.outgoing.sockets import open_socket_blocking


class HttpConnection(HTTPConnection):
    """Connects at the first request, and uses HTTPS if it has *tls*. *timeout* applies to each step."""

    timeout: float

    def __init__(self, host: str, port: int | None, timeout: float, tls: ssl.SSLContext | None) -> None:
        self.default_port = 80 if tls is None else 443  # the Host header omits it
        super().__init__(host, port or self.default_port, timeout)
        self._tls = tls

    def connect(self) -> None:
        self.sock = open_socket_blocking(self.host, self.port, self.timeout)
        if self._tls is not None:
            self.sock = self._tls.wrap_socket(self.sock, server_hostname=self.host)

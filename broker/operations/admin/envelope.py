"""Carries a request in the body of another one, because some legal names fit no URL.

A name can have 65,535 bytes, which exceeds the request head. Browsers also remove `.` and `..` from a path,
and proxies decode `%2F` and merge slashes. In a cluster, the outer request can also name another node.
"""

from __future__ import annotations

from broker.operations.admin.openapi import record
from broker.operations.admin.routing import API, Field, route
from broker.transport.http11 import HttpError, Request

ENVELOPE_PATH = f"{API}/requests"


class EnvelopeRoutes:
    @route(
        "POST",
        ENVELOPE_PATH,
        record(),
        Field("method", "The method of the enclosed request.", "GET", choices=("GET", "POST", "DELETE")),
        Field("target", "Its percent-encoded path below /api/v1/, with any query."),
        Field("body", "Its body, as JSON text.", ""),
        Field("node", "The name or ID of the node that answers, for a GET that describes one node.", ""),
        scope="cluster",
    )
    async def open_envelope(
        self, method: str, target: str, body: str, node: str
    ) -> tuple[Request, bytes, str]:
        """Run a request whose target is too long for a URL, has the name `.` or `..`, or is for another node.

        The enclosed request decides which token is needed, and gives the response.
        """
        if not target.isascii():
            raise HttpError(400, "target must be percent-encoded")
        target = f"{API}/{target}"
        path, _, query = target.partition("?")
        if path == ENVELOPE_PATH:
            raise HttpError(400, "an enclosed request cannot enclose another")
        return Request(method=method, target=target, path=path, query=query), body.encode(), node

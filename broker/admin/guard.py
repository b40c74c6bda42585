"""Decides which HTTP requests may administer the broker."""

from __future__ import annotations

from broker.config.http import Http
from broker.transport.http11 import HttpError, Request
from broker.transport.origin import has_loopback_host
from broker.web.http import HttpCall

CHALLENGE = [("WWW-Authenticate", 'Bearer realm="pybroker"')]


def authorize(call: HttpCall, settings: Http) -> None:
    """Raise HttpError unless the request has the token or comes directly from this machine.

    A browser on this machine sends requests for any site that it visits. Origin and Sec-Fetch-Site reveal
    those, and Host reveals DNS rebinding. Another site cannot add the token, since CORS is never granted.
    """
    request = call.request
    if settings.token and "authorization" in request.headers:
        if not call.has_bearer(settings.token):
            raise HttpError(401, "the token is wrong", CHALLENGE)
        return
    if _is_from_other_site(request):
        raise HttpError(403, "other web pages may not use this API")
    if settings.trust_loopback and call.peer.local and has_loopback_host(request):
        return
    if not settings.token:
        raise HttpError(403, "only direct requests to localhost are served until http.token is set")
    raise HttpError(401, "a token is required: send http.token as Authorization: Bearer TOKEN", CHALLENGE)


def _is_from_other_site(request: Request) -> bool:
    if request.only("sec-fetch-site") not in (None, "same-origin", "none"):
        return True
    origin = request.only("origin")
    host = (request.only("host") or "").lower()
    return origin is not None and origin.lower() not in (f"http://{host}", f"https://{host}")

"""Decides which HTTP requests may administer the broker."""

from __future__ import annotations

from broker.core.state import Core
from broker.transport.http11 import HttpError, Request
from broker.web.callers import inspect_caller
from broker.web.http import HttpCall

CHALLENGE = [("WWW-Authenticate", 'Bearer realm="pybroker"')]


async def authorize(call: HttpCall, core: Core) -> None:
    """Raise HttpError unless the request has a token or comes directly from this machine.

    A browser on this machine sends requests for any site that it visits. Origin and Sec-Fetch-Site reveal
    those, and Host reveals DNS rebinding. Another site cannot add the token, since CORS is never granted.
    """
    settings = core.config.http
    request = call.request
    has_tokens = bool(settings.token or settings.read_token)
    if has_tokens and "authorization" in request.headers:
        _check_token(call, settings.token, settings.read_token)
        return
    if _is_from_other_site(request):
        raise HttpError(403, "other web pages may not use this API")
    cause = await _find_distrust(call, core, has_tokens)
    if not cause:
        return
    if not has_tokens:
        raise HttpError(403, f"only direct requests to localhost are served until http.token is set; {cause}")
    advice = "send http.token as Authorization: Bearer TOKEN"
    raise HttpError(401, f"a token is required: {advice}; {cause}", CHALLENGE)


def _check_token(call: HttpCall, token: str, read_token: str) -> None:
    if token and call.has_bearer(token):
        return
    if not (read_token and call.has_bearer(read_token)):
        raise HttpError(401, "the token is wrong", CHALLENGE)
    if call.request.method not in ("GET", "HEAD"):
        raise HttpError(403, "this token can only read (http.read_token)")


async def _find_distrust(call: HttpCall, core: Core, has_tokens: bool) -> str:
    """Return why a request without a token is not trusted, or "" if it is."""
    config = core.config
    if not config.http.trust_loopback:
        return "http.trust_loopback is false"
    if not call.peer.local:
        return f"this request is not local because {call.peer.remote_reason or 'of its address'}"
    if not (has_tokens or core.access.has_logins):
        return ""
    networks = [*config.proxy.networks]
    networks += [network for each in config.listener_settings for network in each.proxy.networks]
    caller = await inspect_caller(call.peer, call.request, networks)
    if caller.proxy_sign:
        return f"this request seems to be proxied, because {caller.proxy_sign}"
    if caller.is_stranger and (has_tokens or networks) and call.request.path != "/metrics":
        return "this request comes from a user other than root and the broker's own"
    return ""


def _is_from_other_site(request: Request) -> bool:
    if request.only("sec-fetch-site") not in (None, "same-origin", "none"):
        return True
    origin = request.only("origin")
    host = (request.only("host") or "").lower()
    return origin is not None and origin.lower() not in (f"http://{host}", f"https://{host}")

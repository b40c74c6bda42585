"""Post to a forward's URL, with its headers, TLS and proxy. The destination judges the answers."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import ssl
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from ipaddress import ip_address
from typing import NamedTuple
from urllib.parse import SplitResult, unquote_to_bytes
from urllib.request import getproxies_environment, proxy_bypass

from broker.config import VERSION
from broker.config.urls import SECRET
from broker.errors import ConfigError, DestinationSuspected, Unavailable
from broker.forwards.answers import Answer, compile_secrets
from broker.forwards.destination import MAX_SAMPLE_CHARACTERS, UNFILLED, Destination
from broker.outgoing.secrets import hide, split_url
from broker.outgoing.tls import tls_context
from broker.runtime.extras import needs_extra

try:
    import aiohttp
except ImportError as error:
    raise ConfigError(needs_extra("a forward over HTTP", "webhook")) from error

log = logging.getLogger("broker.forwards")

MAX_RETRY_AFTER_SECONDS = 60.0  # Discord can give milliseconds, and a server that needs longer says so again
KEEP_ALIVE_SECONDS = 1.5  # shorter than the idle timeout of common servers
MAX_BODY_BYTES = 64 * 1024
BODY_SECONDS = 1.0
MAX_HEADER_BYTES = 256 * 1024


class HttpApi(NamedTuple):
    content_type: str
    value_setting: str  # the place for the values of a message
    public_parameters: tuple[str, ...] = ()  # all others in the URL may be secret
    answer_characters: int = MAX_SAMPLE_CHARACTERS


class HttpEndpoint:
    """The constructor opens no connection, and raises ConfigError. *noun* names the server in errors."""

    def __init__(self, owner: Destination, url: str, noun: str, api: HttpApi) -> None:
        self._owner = owner
        self._api = api
        forward = owner.forward
        secret = owner.secret
        parts = split_url(url)
        if not parts.hostname:
            raise ConfigError("`to` names no host")
        host = parts.netloc.rpartition("@")[2]
        for text in (re.sub("//[^/]*@", "", forward.to), *forward.headers.values()):
            if found := UNFILLED.search(text):
                raise ConfigError(
                    f"the placeholder {found[0]} would not be filled, because a message never chooses the "
                    f"URL or a header; put the value in `{api.value_setting}`"
                )
        self._proxy = _find_proxy(parts._replace(netloc=host))
        self.notes: list[str] = []
        if self._proxy and not self._proxy.lower().startswith(("http://", "https://")):
            self._proxy = None
            self.notes.append(
                "connects directly, because the proxy in the environment is not an HTTP proxy; "
                f"set {parts.scheme}_proxy to an http:// URL, or add the server's host to no_proxy"
            )
            log.warning("forward %s: %s", forward.name, self.notes[0])
        self._name = f"{noun} at {parts.scheme}://{hide(host, secret)}"
        self._url = parts._replace(netloc=host).geturl()
        self._headers = {
            "Content-Type": api.content_type,
            "User-Agent": f"pybroker/{VERSION}",
            "Accept-Encoding": "identity",
        }
        if parts.username is not None:
            login = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
            self._headers["Authorization"] = f"Basic {b64encode(login).decode()}"
        for name, value in forward.headers.items():
            if not value.isprintable():
                raise ConfigError(f"the header {name} must be one line of text")
            self._headers[name.title()] = value.replace(SECRET, secret)
        names = {"Authorization", *map(str.title, forward.headers)}
        private = [value for name, value in self._headers.items() if name in names]
        if self._proxy and "@" in self._proxy:
            login = unquote_to_bytes(self._proxy.partition("//")[2].rpartition("@")[0])
            private += [b64encode(login).decode(), login.partition(b":")[2].decode(errors="replace")]
        pairs = [
            each for each in parts.query.split("&") if each.partition("=")[0] not in api.public_parameters
        ]
        self._secrets = compile_secrets(secret, parts._replace(query="&".join(pairs)), private, forward.body)
        self._latest_answer: Answer | None = None
        if forward.ca and parts.scheme != "https":
            raise ConfigError("`ca` needs an https:// URL")
        self._tls = tls_context(forward.ca) if parts.scheme == "https" else None
        self._session: aiohttp.ClientSession | None = None
        self._requests: Counter[aiohttp.ClientSession] = Counter()  # those that are running

    def __str__(self) -> str:
        proxy = f" (through the proxy {self._proxy.rpartition('@')[2]})" if self._proxy else ""
        return self._name + proxy

    def describe(self, answer: Answer) -> str:
        return f"{self} answered {answer.describe(self._secrets, self._api.answer_characters)}"

    def describe_latest_answer(self) -> str | None:
        return (
            self._latest_answer.describe(self._secrets, self._api.answer_characters)
            if self._latest_answer
            else None
        )

    def find_pause(self, answer: Answer) -> Unavailable | None:
        """Return the outage that a failure with `Retry-After` declares."""
        if seconds := parse_retry_after(answer.headers):
            text = f"{self.describe(answer)}, and gets a pause of {seconds:.0f} s"
            return Unavailable(text, retry_after=seconds)
        return None

    async def close(self) -> None:
        if self._session is not None:
            await self._close_if_unused(self._session)

    async def _close_if_unused(self, session: aiohttp.ClientSession) -> None:
        if self._owner.is_closed and session is self._session:
            self._session = None
        if session is not self._session and not self._requests[session]:
            del self._requests[session]
            await session.close()

    async def post(self, body: bytes, headers: dict[str, str], judge: Callable[[Answer], None]) -> None:
        """Raise Unavailable if there is no answer. *judge* raises for an answer that is a failure."""
        session = self._session = self._session or self._open_session()
        self._requests[session] += 1
        try:
            self._latest_answer = await self._request(session, body, headers)
            judge(self._latest_answer)
        except (Unavailable, DestinationSuspected):
            if self._session is session:  # its connections may lead to a server that has been replaced
                self._session = None
            raise
        finally:
            self._requests[session] -= 1
            await self._close_if_unused(session)

    def post_blocking(self, body: bytes) -> Answer:
        """Post from a thread that has no event loop. Raise Unavailable if there is no answer."""

        async def post() -> Answer:
            async with self._open_session() as session:
                return await self._request(session, body, {})

        return asyncio.run(post())

    async def _request(self, session: aiohttp.ClientSession, body: bytes, headers: dict[str, str]) -> Answer:
        try:
            return await self._exchange(session, body, headers)
        except TimeoutError:
            text = f"{self} has not answered within {self._owner.forward.timeout:g} s"
            raise Unavailable(text, stops_all=False) from None
        except aiohttp.ClientConnectorError as error:
            text = f"cannot reach {self}: {hide(_describe(error.__cause__ or error), self._owner.secret)}"
            raise Unavailable(text) from None
        except aiohttp.ClientHttpProxyError as error:
            raise Unavailable(f"cannot reach {self}: the proxy answered {error.status}") from None
        except (aiohttp.ClientError, OSError, ValueError) as error:  # its text can contain the URL
            text = f"{self} gave no valid answer ({type(error).__name__})"
            raise Unavailable(text, stops_all=False) from None

    def _open_session(self) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(
                limit=0, keepalive_timeout=KEEP_ALIVE_SECONDS, ssl=self._tls or True
            ),
            max_line_size=MAX_HEADER_BYTES,
            max_field_size=MAX_HEADER_BYTES,
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=self._owner.forward.timeout),
            auto_decompress=False,
        )

    async def _exchange(self, session: aiohttp.ClientSession, body: bytes, headers: dict[str, str]) -> Answer:
        headers = self._headers | headers  # a proxy would see the session's headers
        async with session.post(
            self._url,
            data=aiohttp.BytesPayload(body),
            headers=headers,
            allow_redirects=False,
            proxy=self._proxy,
        ) as answer:
            start = bytearray()
            with suppress(aiohttp.ClientError, OSError):
                async with asyncio.timeout(BODY_SECONDS):
                    while len(start) < MAX_BODY_BYTES and not answer.content.at_eof():
                        start += await answer.content.read(MAX_BODY_BYTES - len(start))
                return Answer(answer.status, answer.headers, bytes(start))
            return Answer(answer.status, answer.headers, b"")  # a broken body could end within a secret


def _find_proxy(url: SplitResult) -> str | None:
    """Read the usual variables. aiohttp's `trust_env` would also send the passwords in ~/.netrc."""
    proxies = getproxies_environment()
    proxy = proxies.get(url.scheme) or proxies.get("all")
    if not proxy or _is_this_machine(url.hostname or "") or proxy_bypass(url.netloc):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


def _is_this_machine(host: str) -> bool:
    """A proxy would take such a host for itself."""
    try:
        address = ip_address(host.removeprefix("::ffff:"))
    except ValueError:
        return host.rstrip(".").rpartition(".")[2] == "localhost"
    return address.is_loopback or address.is_unspecified


def parse_retry_after(headers: Mapping[str, str]) -> float:
    """Return the seconds to wait, or 0. A date is compared with the server's own clock [RFC 9110 10.2.3]."""
    text = headers.get("Retry-After", "")
    try:
        seconds = float(text)
    except ValueError:
        until = _parse_date(text)
        now = _parse_date(headers.get("Date", "")) or datetime.now(UTC)
        seconds = 0 if until is None else (until - now).total_seconds()
    return min(max(seconds, 1.0), MAX_RETRY_AFTER_SECONDS) if seconds > 0 else 0


def _parse_date(text: str) -> datetime | None:
    try:
        moment = parsedate_to_datetime(text)
    except (ValueError, OverflowError):
        return None
    return moment if moment.tzinfo else moment.replace(tzinfo=UTC)


def _describe(error: BaseException) -> str:
    """Name a failure to connect. Those of TLS and of the name's lookup have numbers of their own."""
    number = getattr(error, "errno", None) or 0
    return str(error) if isinstance(error, ssl.SSLError) or number <= 0 else os.strerror(number)

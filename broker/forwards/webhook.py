"""Send each message to a URL, as one JSON document."""

from __future__ import annotations

import asyncio
import os
import ssl
from base64 import b64encode
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from http.client import responses
from urllib.parse import unquote_to_bytes

from broker.config import VERSION
from broker.config.forward import SECRET, Forward
from broker.errors import ConfigError, Reject, Unavailable
from broker.forwards.destination import Destination, hide, split_url
from broker.outgoing.tls import tls_context
from broker.packet.message import Message
from broker.runtime.extras import needs_extra
from broker.web.json_text import dump, is_json

try:
    import aiohttp
except ImportError as error:
    raise ConfigError(needs_extra("a webhook", "webhook")) from error

MAX_RETRY_AFTER_SECONDS = 3600.0
KEEP_ALIVE_SECONDS = 1.5  # shorter than the idle timeout of common servers
# The body of an answer is read only so that its connection can be used again.
MAX_BODY_BYTES = 64 * 1024
BODY_SECONDS = 1.0
# All requests have the same URL and headers, so these statuses say nothing against a message.
OUTAGE_STATUSES = (401, 403, 404, 405, 407, 408, 410, 421, 425, 429)
PAUSE_STATUSES = (401, 407, 429)  # trying other topics would only make it worse


class Webhook(Destination):
    def __init__(self, forward: Forward, secret: str, url: str) -> None:
        super().__init__(forward, secret)
        parts = split_url(url)
        if not parts.hostname:
            raise ConfigError("`to` names no host")
        host = parts.netloc.rpartition("@")[2]
        self._origin = f"{parts.scheme}://{hide(host, secret)}"
        self._url = parts._replace(netloc=host).geturl()
        self._headers = {"Content-Type": "application/json", "User-Agent": f"pybroker/{VERSION}"}
        if parts.username is not None:
            login = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
            self._headers["Authorization"] = f"Basic {b64encode(login).decode()}"
        for name, value in forward.headers.items():
            if not value.isprintable():
                raise ConfigError(f"the header {name} must be one line of text")
            self._headers[name.title()] = value.replace(SECRET, secret)
        if forward.ca and parts.scheme != "https":
            raise ConfigError("`ca` needs an https:// URL")
        self._tls = tls_context(forward.ca) if parts.scheme == "https" else None
        self._session: aiohttp.ClientSession | None = None
        self._request_count = 0
        self.add_handler(self._send, concurrency=forward.concurrency)

    def __str__(self) -> str:
        return f"the webhook at {self._origin}"

    async def close(self) -> None:
        self.is_closed = True
        if self._session is not None and not self._request_count:
            session = self._session
            self._session = None
            await session.close()

    async def _send(self, forwarded_message: Message) -> None:
        self._request_count += 1
        try:
            status, headers = await self._post(forwarded_message)
        except TimeoutError:
            text = f"{self} has not answered within {self.forward.timeout:g} s"
            raise Unavailable(text, stops_all=False) from None
        except aiohttp.ClientConnectorError as error:
            text = f"cannot reach {self}: {hide(_describe(error.__cause__ or error), self.secret)}"
            raise Unavailable(text) from None
        except (aiohttp.ClientError, OSError, ValueError) as error:  # its text can contain the URL
            text = f"{self} gave no valid answer ({type(error).__name__})"
            raise Unavailable(text, stops_all=False) from None
        finally:
            self._request_count -= 1
            if self.is_closed:
                await self.close()
        if not 200 <= status < 300:
            raise self._failure(status, headers)

    async def _post(self, message: Message) -> tuple[int, Mapping[str, str]]:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(
                    limit=0, keepalive_timeout=KEEP_ALIVE_SECONDS, ssl=self._tls or True
                ),
                headers=self._headers,
                cookie_jar=aiohttp.DummyCookieJar(),
                timeout=aiohttp.ClientTimeout(total=self.forward.timeout),
                auto_decompress=False,
            )
        headers = {"Idempotency-Key": message.id}
        body = aiohttp.BytesPayload(encode_message(message))
        async with self._session.post(self._url, data=body, headers=headers, allow_redirects=False) as answer:
            with suppress(aiohttp.ClientError, OSError, asyncio.IncompleteReadError):
                async with asyncio.timeout(BODY_SECONDS):
                    await answer.content.readexactly(MAX_BODY_BYTES)
            return answer.status, answer.headers

    def _failure(self, status: int, headers: Mapping[str, str]) -> Exception:
        """The answer's own words are left out, because servers repeat URLs and tokens in them."""
        text = f"{self} answered {status} {responses.get(status, '')}".rstrip()
        if 400 <= status < 500 and status not in OUTAGE_STATUSES:
            return Reject(text)
        if 300 <= status < 400:
            text += "; redirects are not followed, so set `to` to the final URL"
        if seconds := parse_retry_after(headers):
            return Unavailable(f"{text}, and gets a pause of {seconds:.0f} s", retry_after=seconds)
        return Unavailable(text, stops_all=status in PAUSE_STATUSES)


def encode_message(message: Message) -> bytes:
    assert message.received_at is not None
    fields = {
        "id": message.id,
        "received_at": message.received_at.isoformat(timespec="milliseconds"),
        "topic": message.topic_name,
        "sender": message.client_id,
        "user_name": message.user_name,
    }
    try:
        text = message.payload.decode()
    except UnicodeDecodeError:
        fields["payload_base64"] = b64encode(message.payload).decode()
        text = "null"
    payload = text if is_json(text) else dump(text)  # numbers keep all their digits
    return f'{dump(fields)[:-1]},"payload":{payload}}}'.encode()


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

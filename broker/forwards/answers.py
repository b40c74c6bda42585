"""Read a webhook's answer, in which the server may repeat the secrets of the request."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from http.client import responses
from typing import NamedTuple
from urllib.parse import SplitResult, parse_qsl, unquote

from broker.config.schema import HIDDEN
from broker.forwards.destination import shorten

MIN_TOKEN_CHARACTERS = 8  # so that the path /hooks/chat hides no word of "chat not found"
TOKEN = re.compile(rf"[^\s/:;,=&]{{{MIN_TOKEN_CHARACTERS},}}")
SECRET_KEY = re.compile("(?i)auth|key|token|secret|password")


class Answer(NamedTuple):
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def denies_success(self) -> bool:
        """True for a top-level `"ok": false`, which Slack sends with the status 200."""
        if self.status != 200 or b'"ok"' not in self.body or b"false" not in self.body:
            return False
        try:
            document = json.loads(self.body)
        except (ValueError, RecursionError):
            return False
        return isinstance(document, dict) and document.get("ok") is False

    def describe(self, secrets: re.Pattern[str], limit: int) -> str:
        status = f"{self.status} {responses.get(self.status, '')}".rstrip()
        start = shorten(
            secrets.sub(HIDDEN, self.body.decode(errors="replace").replace("\0", "")).strip(), limit
        )
        return f"{status}: {start}" if start else status


def compile_secrets(secret: str, url: SplitResult, headers: Iterable[str], body: object) -> re.Pattern[str]:
    """Return a pattern for each part of a request that can be secret. *headers* has only the values."""
    parts = {secret, url.query, *_find_body_secrets(body)}
    parts.update(unquote(each or "") for each in (url.path.rstrip("/"), url.username, url.password))
    parts.update(value for _, value in parse_qsl(url.query))
    for value in headers:
        parts.update((value, value.rpartition(" ")[2]))  # also without "Bearer"
    parts.update(TOKEN.findall(" ".join(parts)))
    patterns = []
    for part in sorted(parts - {""}, key=len, reverse=True):
        pattern = "".join(map(_match_escaped, part))
        is_word = part != secret and part.isalnum() and len(part) < MIN_TOKEN_CHARACTERS
        patterns.append(rf"(?:\b|(?<=%\w\w)){pattern}\b" if is_word else pattern)
    return re.compile("|".join(patterns) or "(?!)", re.IGNORECASE)


def _find_body_secrets(value: object, key: str = "") -> Iterator[str]:
    if isinstance(value, Mapping):
        for name, each in value.items():
            yield from _find_body_secrets(each, name)
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _find_body_secrets(each, key)
    elif isinstance(value, str) and SECRET_KEY.search(key):
        yield value


def _match_escaped(character: str) -> str:
    """Return a pattern for the character, and for its forms in a URL, JSON and HTML."""
    if character.isascii() and character.isalnum():
        return character
    plain = "[ +]" if character == " " else re.escape(character)
    in_url = "".join(f"%(?:25)?{byte:02x}" for byte in character.encode(errors="replace"))
    in_json = r"\\u" + character.encode("utf-16-be", "replace").hex(" ", 2).replace(" ", r"\\u")
    return rf"(?:{in_url}|{in_json}|&#?\w{{2,8}};|\\?{plain})"

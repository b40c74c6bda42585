"""Put a secret into a URL, and keep the secret out of messages."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from urllib.parse import SplitResult, quote, urlsplit

from broker.config.file import read_text
from broker.config.schema import HIDDEN
from broker.config.urls import SECRET
from broker.errors import ConfigError


def read_secret(secret_file: str, secret_variable: str) -> str:
    """Return the text that replaces `{secret}`, or "" if both settings are empty. Raise ConfigError."""
    if secret_file:
        source = secret_file
        secret = read_text(source).strip()
    elif secret_variable:
        source = "the variable that secret_variable names"  # a mistaken setting may be the secret itself
        if re.fullmatch(r"[A-Z][A-Z0-9]*(_[A-Z0-9]+)+|[A-Z]+", secret_variable):
            source = f"the variable {secret_variable}"
        secret = os.environ.get(secret_variable, "").strip()
    else:
        return ""
    if not secret:
        raise ConfigError(f"{source} is empty or missing")
    if not secret.isprintable():
        raise ConfigError(f"{source} must hold one line of text")
    return secret


def complete_url(url: str, secret: str, resolve: Callable[[str, str], str]) -> str:
    """Return *url* with the secret in it. *resolve* checks a secret that is the whole URL.

    Raise ConfigError.
    """
    if url != SECRET:
        login, rest = re.split(r"(?<![:/])(?=[/?]|\Z)", url, maxsplit=1)
        return login.replace(SECRET, quote(secret, safe="")) + rest.replace(SECRET, quote(secret, safe="/:"))
    try:
        return resolve(secret, "")
    except ValueError as error:
        raise ConfigError(f"the secret must be {error}") from None


def hide(text: str, *secrets: str) -> str:
    """Return *text* without the secrets, also where a URL has escaped them."""
    forms = {form for each in secrets if each for form in (each, quote(each, ""), quote(each, "/:"))}
    for form in sorted(forms, key=len, reverse=True):
        text = text.replace(form, HIDDEN)
    return text


def split_url(url: str, setting: str = "to") -> SplitResult:
    """Raise ConfigError if the URL is invalid, or if its password could be mistaken for its host."""
    try:
        parts = urlsplit(url)
        _ = parts.port
        if "@" not in url or "@" in parts.netloc or url.lower().startswith("http"):
            return parts
    except ValueError:
        pass
    raise ConfigError(f"`{setting}` is not a valid URL; check its port, and write a password as {SECRET}")

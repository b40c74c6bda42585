"""Reads a hook's result, which may give a reason beside its verdict."""

from __future__ import annotations

from typing import Any

from broker.runtime.diagnostics import quote


def split_verdict(result: object) -> tuple[Any, object]:
    """Return the parts of a result such as `False, "bad password"`, or else *result* and None.

    A longer or named tuple is a user's record, whose first field may be anything.
    """
    return result if type(result) is tuple and len(result) == 2 else (result, None)


def describe_verdict(name: str, result: object) -> str:
    """Return the log text for a refusal by the function *name*, with any reason that it gave."""
    verdict, reason = split_verdict(result)
    text = f"{name} returned {verdict!r}"
    return f"{text}: {quote(reason)}" if isinstance(reason, str) else text

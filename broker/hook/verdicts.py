"""Reads a hook's result, which may give a reason beside its verdict."""

from __future__ import annotations

from typing import Any

from broker.runtime.diagnostics import quote


def split_verdict(result: object) -> tuple[Any, object]:
    """Return the parts of a result such as `False, "bad password"`, or else *result* and None.

    None with a reason or an exception is a refusal, as in `None, "unknown user"`. A longer or named tuple is
    a user's record, whose first field may be anything.
    """
    if type(result) is not tuple or len(result) != 2:
        return result, None
    verdict, detail = result
    if verdict is None and isinstance(detail, BaseException):
        return detail, None
    if verdict is None and isinstance(detail, str) and detail:
        return False, detail
    return verdict, detail


def describe_verdict(name: str, result: object) -> str:
    """Return the log text for a refusal by the function *name*, with any reason that it gave."""
    verdict, reason = split_verdict(result)
    text = f"{name} returned {verdict!r}"
    return f"{text}: {quote(reason)}" if isinstance(reason, str) else text

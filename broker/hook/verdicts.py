"""Reads a hook's result, which may give a reason beside its verdict."""

from __future__ import annotations

from typing import Any

from broker.errors import ReasonCode
from broker.runtime.diagnostics import quote


def is_refusing_value(value: Any) -> bool:
    """Return True for False, an exception, an exception class or a ReasonCode that reports a failure."""
    if isinstance(value, ReasonCode):
        return value >= ReasonCode.UNSPECIFIED_ERROR
    kind = value if isinstance(value, type) else type(value)
    if kind.__name__ in ("bool", "bool_"):  # by name, to include the result of a NumPy comparison
        return not value
    return issubclass(kind, BaseException)


def is_allowing_value(value: Any) -> bool:
    """Return True for True, or a ReasonCode that reports a success."""
    is_verdict = isinstance(value, ReasonCode) or type(value).__name__ in ("bool", "bool_")
    return is_verdict and not is_refusing_value(value)


def split_verdict(result: object) -> tuple[Any, object]:
    """Return the parts of a result such as `False, "bad password"`, or else *result* and None.

    None with a reason or a refusing value is a refusal, as in `None, "unknown user"`. A longer or named tuple
    is a user's record, whose first field may be anything.
    """
    if type(result) is not tuple or len(result) != 2:
        return result, None
    verdict, detail = result
    if verdict is None and is_refusing_value(detail):
        return detail, None
    if verdict is None and isinstance(detail, str) and detail:
        return False, detail
    return verdict, detail


def describe_verdict(name: str, result: object) -> str:
    """Return the log text for a refusal by the function *name*, with any reason that it gave."""
    verdict, reason = split_verdict(result)
    text = f"{name} returned {verdict!r}"
    return f"{text}: {quote(reason)}" if isinstance(reason, str) else text

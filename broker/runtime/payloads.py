"""Encode the values that a program publishes."""

from __future__ import annotations

import dataclasses
import json
from enum import Enum
from typing import Any

Payload = bytes | bytearray | memoryview | str | float


def encode_payload(payload: Payload | None, value: Any = ...) -> bytes:
    """Return the bytes for the arguments `payload` and `json`. Raise TypeError."""
    if value is not ...:
        if payload not in (b"", ""):
            raise TypeError("pass either payload or json, not both")
        return encode_json(value)
    if isinstance(payload, str):
        return payload.encode()
    if isinstance(payload, bytes | bytearray | memoryview):
        return bytes(payload)
    if isinstance(payload, int | float):
        return json.dumps(payload).encode()
    if payload is None:
        raise TypeError('payload is None; for an empty message, which also clears a retained one, pass b""')
    raise TypeError(
        f"payload is bytes, str or a number, not {type(payload).__name__}; pass other values as json="
    )


def encode_result(result: Any) -> bytes:
    """Return the answer for the result of a handler. Raise TypeError."""
    return encode_payload(result) if isinstance(result, Payload) else encode_json(result)


def encode_json(value: Any) -> bytes:
    """JSON has no NaN or infinity, so they become null, as in pydantic and JavaScript."""
    text = json.dumps(value, default=_simplify)
    if "NaN" in text or "Infinity" in text:
        text = json.dumps(json.loads(text, parse_constant=lambda name: None))
    return text.encode()


def _simplify(value: Any) -> Any:
    """Return something that JSON can express, for each type that a handler can take."""
    if hasattr(value, "model_dump"):
        return value.model_dump(mode="json", by_alias=True)
    if hasattr(value, "parse_obj"):  # pydantic 1
        return value.dict(by_alias=True)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Enum):
        return value.value
    if hasattr(value, "isoformat"):
        return value.isoformat()
    if type(value).__module__ in ("uuid", "decimal"):  # they are slow to import
        return str(value)
    raise TypeError(f"a value of type {type(value).__name__} cannot be encoded as JSON")

"""The JSON object that wraps a payload, in the form that Hare nodes read."""

from __future__ import annotations

import json
import uuid
from datetime import UTC, datetime

DEFAULT_TYPE = "MESSAGE"


def encode(payload: object, message_type: str) -> bytes:
    """Return bytes unchanged, and wrap any other value. Raises TypeError or ValueError unless it is JSON."""
    if isinstance(payload, bytes | bytearray | memoryview):
        return bytes(payload)
    return wrap(json.dumps(payload, allow_nan=False, separators=(",", ":")).encode(), message_type)


def wrap(payload: bytes, message_type: str) -> bytes:
    """Wrap *payload*, which is already valid JSON."""
    header = {
        "id": str(uuid.uuid4()),
        "timestamp": datetime.now(UTC).isoformat(),
        "message_type": message_type,
    }
    return b'%s,"payload":%s}' % (json.dumps(header, separators=(",", ":")).encode()[:-1], payload)


def json_line(data: bytes) -> bytes:
    """Return JSON text on one line, with its numbers exactly as written. Raise ValueError if invalid."""
    try:
        json.loads(data.decode(), parse_int=str, parse_constant=_reject_constant)
    except RecursionError:
        raise ValueError("nested too deeply") from None
    return b" ".join(data.strip().splitlines())  # JSON has line breaks only between tokens


def _reject_constant(name: str) -> None:
    raise ValueError(f"{name} is not allowed")

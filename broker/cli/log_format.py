"""The daemon's log formats."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime
from functools import lru_cache

# Any other attribute of a record was passed with `extra=`.
STANDARD_ATTRIBUTES = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}

# Client IDs and topics appear in messages. Escaping control characters stops a client from forging lines.
ESCAPES = {code: f"\\u{code:04x}" for code in (*range(32), *range(127, 160), 0x2028, 0x2029)}


class TextFormatter(logging.Formatter):
    """Writes `2026-01-31T12:00:00.000Z INFO broker.client message`, followed by any traceback."""

    def format(self, record: logging.LogRecord) -> str:
        message = record.getMessage()
        if not message.isprintable():
            message = message.translate(ESCAPES)
        lines = [f"{timestamp(record)} {record.levelname} {record.name} {message}"]
        if record.exc_info:
            lines.append(self.formatException(record.exc_info))
        if record.stack_info:
            lines.append(record.stack_info)
        return "\n".join(lines)


class JsonFormatter(logging.Formatter):
    """Writes one object per line, with time, level, logger, message, any exception, and extra fields.

    An extra field cannot replace a standard one. Values that JSON cannot represent become strings.
    """

    def format(self, record: logging.LogRecord) -> str:
        line = {
            "time": timestamp(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        extras = {key: value for key, value in vars(record).items() if key not in STANDARD_ATTRIBUTES}
        return json.dumps(line | extras | line, default=str, skipkeys=True)


FORMATTERS: dict[str, type[logging.Formatter]] = {"text": TextFormatter, "json": JsonFormatter}


def timestamp(record: logging.LogRecord) -> str:
    """Return the time of *record* in ISO 8601, in UTC with milliseconds."""
    seconds, microseconds = divmod(round(record.created * 1_000_000), 1_000_000)
    return f"{_format_second(seconds)}.{microseconds // 1000:03d}Z"


@lru_cache(maxsize=1)
def _format_second(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S")


def configure(level: str, form: str) -> None:
    """Send all logging of this process to standard error."""
    handler = logging.StreamHandler()
    handler.setFormatter(FORMATTERS[form]())
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)

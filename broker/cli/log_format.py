"""The daemon's log formats, and its log file."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import sys
from datetime import UTC, datetime
from functools import lru_cache

from broker.errors import ConfigError
from broker.runtime import system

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


class LogFile(logging.Handler):
    """Appends to whichever file has the name now, so that a rotation needs no signal.

    A file that cannot be written is reported once on standard error, and tried again for each record.
    """

    def __init__(self, path: str, *, is_failing: bool = False) -> None:
        """Raise OSError if the file cannot be opened, unless the caller knows that it *is_failing*."""
        super().__init__()
        self._path = os.path.abspath(path)
        self._descriptor = os.open(os.devnull, os.O_WRONLY) if is_failing else self._open()
        self._is_failing = is_failing

    def _open(self) -> int:
        return system.open_file(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o640)

    def _was_rotated(self) -> bool:
        try:
            return not os.path.samestat(os.stat(self._path), os.fstat(self._descriptor))
        except OSError:
            return True

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = f"{self.format(record)}\n".encode(errors="backslashreplace")
            try:
                if self._was_rotated():
                    previous = self._descriptor
                    self._descriptor = self._open()
                    os.close(previous)
            finally:
                os.write(self._descriptor, line)  # to the rotated file, if no new one can be created
        except OSError as error:
            if not self._is_failing:
                with contextlib.suppress(OSError):
                    print(f"pybroker: cannot write to {self._path}: {error.strerror}", file=sys.stderr)
            self._is_failing = True
        except Exception:
            self.handleError(record)
        else:
            self._is_failing = False


def add_file(path: str, form: str, *, is_required: bool = True) -> None:
    """Send all logging of this process to a file as well. Raise ConfigError if a required one fails."""
    try:
        handler = LogFile(path)
    except OSError as error:
        problem = f"log.file: cannot write to {path}: {error.strerror}"
        if is_required:
            raise ConfigError(problem) from None
        logging.getLogger("broker").error("%s; logging only to standard error until that is fixed", problem)
        handler = LogFile(path, is_failing=True)
    handler.setFormatter(FORMATTERS[form]())
    logging.getLogger().addHandler(handler)


def configure(level: str, form: str) -> None:
    """Send all logging of this process to standard error."""
    handler = logging.StreamHandler()
    handler.setFormatter(FORMATTERS[form]())
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)

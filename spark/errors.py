"""Exit codes of the jobs, and the error that carries one."""

import re

DONE, LOSS, USAGE, UNREADABLE = range(4)

# Messages name an argument of the Python API in backticks. The commands show its flag instead.
FLAGS = {
    **{name: f"--{name}" for name in ("out", "database", "since", "until", "before", "after", "series")},
    "zone": "--zone",
    "consumer": "--consumer",
    "max_records": "--max-records",
    "output": "--output",
    "rules": "--schemas",
    "topics": "--topic",
    "clients": "--client",
    "resume=True": "--resume-from-table",
    "failOnDataLoss=False": "--allow-loss",
}


class Refused(Exception):
    """A job cannot continue. The message gives the cause and the remedy; *code* is the exit code."""

    def __init__(self, message: str, code: int = USAGE) -> None:
        super().__init__(message)
        self.code = code

    def with_flags(self) -> str:
        """Return the message as a command prints it."""
        return re.sub(r"`([\w=]+)`", lambda found: FLAGS.get(found[1], found[0]), str(self))


class Foreign(Refused):
    """Other data has a place that the pipeline would write to."""

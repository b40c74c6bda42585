"""Write a report to a file, which may replace only an earlier report."""

from __future__ import annotations

import os
import re
from pathlib import Path

from spark.errors import Refused
from spark.storage import FILE_MODE, write_whole

# How the reports of all releases begin, in each format.
REPORT_START = re.compile(
    rb"<!doctype html>.*<title>Message report</title>"
    rb'|\{\s*"period":.*"step_minutes"'
    rb"|Report: (nothing yet|[^\n]* to [^\n]* UTC)\n",
    re.DOTALL,
)
START_BYTES = 4096
STREAMS = ("/dev/std", "/dev/fd/", "/proc/")  # the shell may have redirected them to a file


def check_replaceable(output: Path) -> None:
    """Raise Refused if *output* holds anything but a report."""
    try:
        if not output.is_file() or str(output).startswith(STREAMS):
            return
        with output.open("rb") as file:
            start = file.read(START_BYTES)
    except OSError as error:
        raise Refused(f"cannot write the report: {error}") from error
    if start and not REPORT_START.match(start):
        raise Refused(
            f"{output.absolute()} is not a report of this pipeline: move it away, or choose another `output`"
        )


def _open_restricted(name: str, flags: int) -> int:
    return os.open(name, flags, FILE_MODE)


def write_report(output: Path, content: str) -> None:
    check_replaceable(output)
    try:
        if output.is_file() and not output.is_symlink() and os.access(output.parent, os.W_OK):
            mode = output.stat().st_mode
            write_whole(output, content, FILE_MODE)  # a browser may be reading the previous report
            output.chmod(mode)
        else:
            with open(output, "w", encoding="utf-8", opener=_open_restricted) as file:
                file.write(content)
    except OSError as error:
        raise Refused(f"cannot write the report: {error}") from error

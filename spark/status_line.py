"""The line on a terminal that shows the running step, its table, its tasks and its time."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from importlib.util import find_spec

from py4j.protocol import Py4JError
from pyspark import SparkContext

LONG_SECONDS = 2  # shorter work on a table gets no count of tasks
MISSING_RICH = "to see the progress of each step, run pip install '.[spark]' in the pybroker source folder"


@dataclass
class Step:
    name: str
    began: float
    table: str = ""
    table_began: float = 0.0

    def describe(self) -> str:
        """The name comes last, because a narrow terminal cuts the line."""
        now = time.monotonic()
        tasks = _finished_tasks() if self.table and now - self.table_began >= LONG_SECONDS else ""
        return " | ".join(filter(None, (f"{now - self.began:5.0f} s", self.table, tasks, self.name)))


_step: ContextVar[Step | None] = ContextVar("step", default=None)


def show_table(name: str) -> None:
    """Name the table that the job is about to compute, if a status line is shown."""
    if (step := _step.get()) and step.table != name:
        step.table = name
        step.table_began = time.monotonic()


class StatusLine:
    """Shows nothing if stdout or stderr is redirected, or while the job runs in the background."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._is_shown = sys.stdout.isatty() and sys.stderr.isatty()
        if self._is_shown and find_spec("rich") is None:
            say(MISSING_RICH)
            self._is_shown = False

    @contextmanager
    def showing(self, name: str) -> Iterator[None]:
        """Keep the line below all that the block prints, and erase it afterwards."""
        if not (self._is_shown and _is_in_foreground()):
            yield
            return
        from rich.console import Console
        from rich.live import Live
        from rich.text import Text

        class ForegroundLive(Live):
            def refresh(self) -> None:
                if _is_in_foreground():  # Ctrl-Z and `bg` can move the job during a step
                    super().refresh()

        step = Step(name, time.monotonic())
        console = Console(soft_wrap=True, markup=False, highlight=False)

        def render() -> Text:
            line = Text(step.describe())
            line.truncate(console.width - 1)
            return line

        token = _step.set(step)
        try:
            with ForegroundLive(get_renderable=render, console=console, refresh_per_second=1, transient=True):
                console.show_cursor()  # a killed run would leave it hidden
                yield
        finally:
            _step.reset(token)


def _is_in_foreground() -> bool:
    """A job in the background would erase the prompt, and what the user is typing."""
    try:
        return os.tcgetpgrp(sys.stdout.fileno()) == os.getpgrp()
    except OSError:  # the terminal does not control this process
        return True


def _finished_tasks() -> str:
    """Return the share of the tasks of Spark's running jobs. Spark Connect has no context to ask."""
    if (context := SparkContext._active_spark_context) is not None:
        with suppress(Py4JError, OSError):  # the step itself reports a JVM that has died
            tracker = context.statusTracker()
            jobs = filter(None, map(tracker.getJobInfo, tracker.getActiveJobsIds()))
            stages = [stage for job in jobs for stage in map(tracker.getStageInfo, job.stageIds) if stage]
            if (total := sum(stage.numTasks for stage in stages)) > 1:
                return f"{sum(stage.numCompletedTasks for stage in stages)}/{total} tasks"
    return ""

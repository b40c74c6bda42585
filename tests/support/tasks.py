"""Shows which tasks the broker starts. A task factory would miss them, because the broker uses none."""

import asyncio
from types import SimpleNamespace

import pytest

from broker.runtime import futures


def record_tasks(patch: pytest.MonkeyPatch, record) -> None:
    """Call *record* with the name of each coroutine that gets a task, until *patch* is undone."""

    def start(work, **options):
        record(getattr(work, "__qualname__", type(work).__name__))
        return asyncio.Task(work, **options)

    patch.setattr(futures, "asyncio", SimpleNamespace(**vars(asyncio) | {"Task": start}))

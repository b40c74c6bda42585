"""SIGKILL at every step, as in test_kill_points.py, of what is stored besides messages.

What is left is whether it happened, as far as whoever comes back can see.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.support.effort import case
from tests.support.peer import run_async
from tests.system.faults.killer import reachable
from tests.system.faults.points import scene
from tests.system.faults.states import (
    STATES,
    expire,
    hand_on,
    leave_for_good,
)

ONLY_5 = (leave_for_good, hand_on, expire)  # 3.1.1 cannot say that


@pytest.mark.parametrize(
    ("act", "point", "left", "version"),
    [
        case(
            *(act, point, left, version),
            quick=point == "commit: after" and version == 5,
            id=f"{act.__name__}-{point}-{version}",
        )
        for act, points in STATES.items()
        for point, left in points.items()
        if reachable(point)
        for version in ((5,) if act in ONLY_5 else (4, 5))
    ],
)
@run_async
async def test_states(act: Any, point: str, left: bool, version: int, tmp_path: Path) -> None:
    async with scene(tmp_path / "point.db", version, point) as here:
        probe = await act(here)
        await here.dead()
        assert await probe(here) is left
        await here.settled()

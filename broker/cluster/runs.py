"""Decides which dead nodes are still missing, so that operators see them until that is over.

A *run* is the time that a node spends in the cluster under one ID. A run that is declared dead is *lost*.
Each later run can end one loss: that of its own name, or the oldest one if its name is new to the cluster.
So a pod that is replaced under a new name leaves the list, and another node's restart hides nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

KIND = "runs"  # of the one shared record that outlasts the nodes' own
NAME = "all"
MAX_FORMER_NAMES = 100


class Run(NamedTuple):
    """Its fields are stored in this order. Times are Unix seconds."""

    id: str
    name: str
    joined_at: float
    state: Literal["live", "lost", "gone"] = "live"
    heard_at: float = 0  # the last renewal of a run that has ended, or 0 if that is unknown
    has_new_name: bool = False
    has_ended_loss: bool = False


def revise(stored: Sequence[Run], members: Sequence[Run]) -> list[Run]:
    """Return the runs, oldest first, given those that were stored and those that have a record now."""
    runs = {run.id: run for run in stored}
    for member in sorted(members, key=lambda run: run.joined_at):
        known = runs.get(member.id)
        if known is None:
            is_new = all(run.name != member.name for run in runs.values())
            runs[member.id] = member._replace(has_new_name=is_new)
        elif known.state == "live":
            runs[member.id] = known._replace(state=member.state, heard_at=member.heard_at)
    member_ids = {member.id for member in members}
    for run in tuple(runs.values()):
        # A node of release 0.16.0 deletes a record without noting how its run ended.
        if run.state == "live" and run.id not in member_ids:
            runs[run.id] = run._replace(state="gone")
    _end_losses(runs)
    return _without_old_names(list(runs.values()), member_ids)


def _end_losses(runs: dict[str, Run]) -> None:
    """Serve the returning names first, so that a new name does not take the place of one."""
    for run_id in sorted(runs, key=lambda run_id: runs[run_id].has_new_name):
        run = runs[run_id]
        if run.has_ended_loss:
            continue
        losses = [
            each
            for each in runs.values()
            if each.state == "lost"
            and (run.has_new_name or each.name == run.name)
            and max(each.joined_at, each.heard_at) < run.joined_at
        ]
        if losses:
            oldest = min(losses, key=lambda each: each.heard_at)
            runs[oldest.id] = oldest._replace(state="gone")
            runs[run_id] = run._replace(has_ended_loss=True)


def _without_old_names(runs: list[Run], member_ids: set[str]) -> list[Run]:
    """Of the runs that are over, keep only the latest of each recent name."""
    is_over = {run.id for run in runs if run.state == "gone" and run.id not in member_ids}
    latest = {run.name: run.id for run in runs if run.id in is_over}
    recent = [run.id for run in runs if latest.get(run.name) == run.id][-MAX_FORMER_NAMES:]
    dropped = is_over.difference(recent)
    return [run for run in runs if run.id not in dropped]

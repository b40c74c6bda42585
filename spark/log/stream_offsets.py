"""The offsets of a `mqttlog` stream. Spark stores nothing else for a source, so they carry its `Epochs` too.

Beside `e` and `o`, a node has `epochs`. With `failOnDataLoss=false` it may have `skipped`, the holes found so
far, so that a repeated batch has the same rows.
"""

from __future__ import annotations

from copy import deepcopy
from typing import Any

from spark.log.epochs import Epochs
from spark.log.listing import Log
from spark.log.plan import Hole, Step, as_offset, of_offset
from spark.log.planner import Planner

Offset = dict[str, Any]


class StreamOffsets:
    def __init__(self, planner: Planner) -> None:
        self._planner = planner
        self._known: dict[str, dict[str, Any]] = {}
        self._epochs = Epochs(self._known, "read the whole log with a new checkpoint")

    def next_end(self, start: Offset, max_rows: int | None) -> Offset:
        """Raise Lost if the log has records that the stream has passed without reading them."""
        planner = self._planner
        if planner.epochs is None:
            self._recall(start)
        first = of_offset(start)
        last = planner.next_end(first, max_rows)
        if passed := {node: at for node, at in first.items() if last[node][0] > at[0]}:
            for node, at in passed.items():
                self._epochs.cover(node, *at)
            self._epochs.cover_steps(planner.steps_between(first, last))
        holes = [step for step in planner.take_skipped() if isinstance(step, Hole)]
        if last == first and not holes and all("epochs" in each for each in start.values()):
            return start  # any difference would start a batch
        end: Offset = as_offset(last)
        for node, entry in end.items():
            entry["epochs"] = {
                name: {key: deepcopy(each) for key, each in known.items() if key.rpartition(".")[0] == node}
                for name, known in self._known.items()
            }
            if skipped := _skipped(start, node) + [list(hole) for hole in holes if hole.node == node]:
                entry["skipped"] = skipped
        return end

    def steps_between(self, start: Offset, end: Offset) -> list[Step]:
        holes = [Hole(*each) for node in end for each in _skipped(end, node)[len(_skipped(start, node)) :]]
        return [*self._planner.steps_between(of_offset(start), of_offset(end)), *holes]

    def _recall(self, start: Offset) -> None:
        """A first offset, or one of 0.4.0, has no epochs. The records before it count as read."""
        planner = self._planner
        for entry in start.values():
            for name, known in entry.get("epochs", {}).items():
                self._known[name].update(deepcopy(known))
        # After a repeated batch, the listing's cache may lack the segments before that batch.
        planner.log = Log(planner.options.path, planner.options.kind, nodes=planner.options.nodes)
        if unknown := {node: entry for node, entry in start.items() if "epochs" not in entry}:
            self._epochs.cover_before(planner.log.segments(), of_offset(unknown))
        planner.epochs = self._epochs


def _skipped(offset: Offset, node: str) -> list[Any]:
    return list(offset.get(node, {}).get("skipped", ()))

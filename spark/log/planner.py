"""Choose the ranges of a log that a query or a batch reads."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from spark.log.consumers import tell, told
from spark.log.epochs import Epochs
from spark.log.listing import Log, Positions, Segment
from spark.log.moments import position_at
from spark.log.options import Options, positions
from spark.log.plan import Hole, Step, ends, limited, starts, steps
from spark.log.rows import Lost, Rows
from spark.schema import DATA_LOSS


class Planner:
    """Methods raise Lost if the log lacks records that they need, unless the options allow that."""

    def __init__(self, options: Options) -> None:
        self.options = options
        self.log = Log(options.path, options.kind, nodes=options.nodes)
        self.rows = Rows(self.log, decode=options.decode, fail_on_data_loss=options.fail_on_data_loss)
        self._target: Positions | None = None
        self.epochs: Epochs | None = None  # of a reader that can store more than its position
        self._skipped: list[Step] = []

    def beginning(self) -> Positions:
        segments = self.log.segments()
        if self.options.since is not None:
            return position_at(segments, self.options.since, tail=self.options.tail)
        if self.options.starting == "latest":
            return ends(segments, tail=self.options.tail)
        first = starts(segments)
        if self.options.starting == "earliest":
            return first
        return first | positions("startingOffsets", self.options.starting)

    def all_steps(self) -> Iterator[Step]:
        """Return the steps of a batch query, including the holes."""
        segments = self.log.segments()
        last = self._end(segments)
        if self.options.ending != "latest":
            last |= positions("endingOffsets", self.options.ending)
        return steps(segments, self.beginning(), last)

    def checked(self, found: Iterable[Step]) -> list[Step]:
        every = list(found)
        holes = [step for step in every if isinstance(step, Hole)]
        if holes and self.options.fail_on_data_loss:
            raise Lost(f"{holes[0].why} (failOnDataLoss=false goes on, and counts it)")
        return every

    def stop_at_current_end(self) -> None:
        self._target = self._end(self.log.segments())

    def next_end(self, start: Positions, max_rows: int | None) -> Positions:
        """Return where the batch that begins at *start* ends. A new node is read from the next batch on."""
        segments = self.segments(start)
        last = self._end(segments) if self._target is None else self._target
        goal = {node: max(at, last.get(node, at)) for node, at in start.items()}
        new = {node: at for node, at in starts(segments).items() if node in last and node not in start}
        if self.options.fail_on_data_loss:
            self._check_end(segments, start)
        found = self._steps(segments, start, goal)
        return (goal if max_rows is None else limited(found, start, max_rows)) | new

    def steps_between(self, start: Positions, end: Positions) -> list[Step]:
        return self._steps(self.segments(start), start, end)

    def segments(self, start: Positions) -> list[Segment]:
        """List the log and check its epochs. A segment before *start* may appear in only one listing."""
        segments = self.log.segments(start)
        if self.epochs is not None:
            skipped = self.checked(self.epochs.skipped(segments, start))
            self.epochs.cover_steps(skipped)
            self._skipped += skipped
        return segments

    def take_skipped(self) -> list[Step]:
        """Return the holes that listings have found since the last call."""
        skipped = self._skipped
        self._skipped = []
        return skipped

    def commit(self, end: Positions) -> None:
        """Tell the log's retention that everything before *end* has been read."""
        if self.options.consumer:
            tell(self.log.root, self.options.consumer, self.options.kind, end)

    def _end(self, segments: Sequence[Segment]) -> Positions:
        last = ends(segments, tail=self.options.tail)
        if self.options.until is None:
            return last
        until = position_at(segments, self.options.until, tail=self.options.tail)
        return {node: min(at, until[node]) for node, at in last.items()}

    def _steps(self, segments: list[Segment], start: Positions, end: Positions) -> list[Step]:
        known = told(self.log.root, self.options.consumer) if self.options.consumer else {}
        return self.checked(steps(segments, start, end, known))

    def _check_end(self, segments: list[Segment], start: Positions) -> None:
        """An epoch that is no longer written must reach as far as it has been read."""
        last = ends(segments)
        writing = {(each.node, each.epoch) for each in segments if each.crc is None}
        for node, (epoch, offset) in start.items():
            at = last.get(node, (-1, 0))
            if at[0] == epoch and at[1] < offset and (node, epoch) not in writing:
                raise Lost(
                    f"{DATA_LOSS}node {node} epoch {epoch} was read to offset {offset}, "
                    f"the log ends at {at[1]} (failOnDataLoss=false goes on)"
                )

"""How far a job has come in the log, and which hours of the tables it has changed.

A job calls `begin` before it writes a batch, and `finish` afterwards. If it is killed in between, the next
run finds `attempted` beyond `position`, and leaves out the rows that the tables already have.
"""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from spark.log.listing import Positions
from spark.log.plan import as_offset, of_offset
from spark.storage import Location, list_names, write_durably

KEPT_HOURS = 500


class Progress:
    """Kept in *folder* as numbered files, because not every file system can replace one atomically."""

    def __init__(self, folder: Location) -> None:
        self._folder = folder
        self._version, stored = self._load()
        self.id: str = stored.get("id") or uuid.uuid4().hex
        self.batch: int = stored.get("batch", 0)  # the number of the next batch
        self.position: Positions = of_offset(stored.get("position", {}))
        self.attempted: Positions = of_offset(stored.get("attempted", {}))
        self.changed: dict[str, int] = stored.get("changed", {})  # the latest batch of each recent hour
        self.forgotten: int = stored.get("forgotten", -1)  # the latest batch that `changed` may lack
        self.notes: dict[str, Any] = stored.get("notes", {})  # the job's own state

    @property
    def exists(self) -> bool:
        return self._version > 0

    @property
    def is_repeating(self) -> bool:
        """Whether the tables may have rows beyond `position`."""
        return furthest(self.position, self.attempted) != self.position

    @property
    def label(self) -> str:
        return f"{self.id[:8]}-{self.batch}"

    @property
    def mark(self) -> list[Any]:
        """What a later job keeps, to ask for the changes since now."""
        return [self.id, self.batch] if self.exists else []

    def changes_since(self, mark: list[Any] | None) -> tuple[set[str], bool]:
        """Return the hours that have changed since *mark*, and whether those are known to be all."""
        seen = mark[1] if mark and mark[0] == self.id else 0
        is_complete = seen > self.forgotten and (not mark or mark[0] == self.id)
        return {hour for hour, batch in self.changed.items() if batch >= seen}, is_complete

    def begin(self, end: Positions) -> None:
        self.attempted = furthest(self.attempted, end)
        self.save()

    def finish(self, end: Positions, hours: Iterable[str]) -> None:
        self.changed |= dict.fromkeys(hours, self.batch)
        for hour in sorted(self.changed, key=self.changed.__getitem__)[:-KEPT_HOURS]:
            self.forgotten = self.changed.pop(hour)
        self.position = end
        self.batch += 1
        self.save()

    def adopt_tables(self, position: Positions) -> None:
        """Continue tables whose history is unknown, so that later jobs look at all their hours."""
        self.position = position
        self.batch = max(self.batch, 1)
        self.forgotten = self.batch - 1

    def save(self) -> None:
        fields = {name: getattr(self, name) for name in ("id", "batch", "changed", "forgotten", "notes")}
        fields |= {"position": as_offset(self.position), "attempted": as_offset(self.attempted)}
        write_durably(self._folder / f"{self._version + 1}.json", json.dumps(fields))
        (self._folder / f"{self._version}.json").unlink(missing_ok=True)
        self._version += 1

    def _load(self) -> tuple[int, dict[str, Any]]:
        while True:
            stems = (name.removesuffix(".json") for name in list_names(self._folder))
            version = max((int(stem) for stem in stems if stem.isdecimal()), default=0)
            if not version:
                return 0, {}
            file = self._folder / f"{version}.json"
            try:
                with suppress(FileNotFoundError):  # its job has just saved a newer one
                    return version, json.loads(file.read_bytes())
            except ValueError as error:
                raise OSError(f"{file} is damaged: {error}") from None


def furthest(*positions: Positions) -> Positions:
    """Return the latest position of each node."""
    found: Positions = {}
    for each in positions:
        found |= {node: max(at, found.get(node, at)) for node, at in each.items()}
    return found


def least_records_between(start: Positions, end: Positions) -> int:
    """Count only the last epoch of each node, because positions do not say how long the others are."""
    return sum(at[1] - max(start.get(node, (0, 0)), (at[0], 0))[1] for node, at in end.items())


def before(end: Positions) -> str:
    """Return SQL that selects the records before *end*."""
    terms = [
        f"(node = '{node}' AND (epoch < {epoch} OR epoch = {epoch} AND offset < {offset}))"
        for node, (epoch, offset) in end.items()
    ]
    return f"({' OR '.join(terms) or 'false'})"


def between(start: Positions, end: Positions) -> str:
    return f"({before(end)} AND NOT {before(start)})"

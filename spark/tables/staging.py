"""The folder in which Spark writes files before they enter a table.

Parquet has no transactions, and Spark's own overwrite deletes a partition before it moves the new one in.
So a write is committed by a journal that lists its files and those that they replace. If the job is
killed after that, the next job to take the same lock finishes the move.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress

from spark.session import crash_point
from spark.storage import Location, make_folder, move, relative_name, remove_tree, sync, write_durably


class Staging:
    """Belongs to the holder of one lock of the tables below *root*."""

    def __init__(self, root: Location, name: str) -> None:
        self._root = root
        self._folder = root / "_staging" / f"{name}-files"
        self._journal = root / "_staging" / f"{name}.json"

    def empty_folder(self) -> Location:
        self.recover()
        return self._folder

    def commit(self, moves: Mapping[str, Location], removed: Iterable[Location]) -> None:
        """Delete the files or folders *removed*, and move staged files to their targets."""
        staged = [self._folder / name for name in moves]
        folders = {path.parent for path in staged}
        for path in (*staged, *folders, *{folder.parent for folder in folders}):
            sync(path)
        journal = {
            "moves": {name: relative_name(target, self._root) for name, target in moves.items()},
            "removed": [relative_name(path, self._root) for path in removed],
        }
        crash_point("before journal")
        write_durably(self._journal, json.dumps(journal))
        self.recover()

    def recover(self) -> None:
        """Finish a committed write, and discard any other staged files."""
        if self._journal.exists():
            journal = json.loads(self._journal.read_bytes())
            changed = set()
            # Removing first means that other readers may miss rows, but never see one twice.
            for name in journal["removed"]:
                path = self._root / name
                if path.is_dir():
                    remove_tree(path)
                else:
                    path.unlink(missing_ok=True)
                changed.add(path.parent)
                crash_point("after one is removed")
            for name, target in journal["moves"].items():
                if (self._folder / name).exists():
                    make_folder((self._root / target).parent)
                    move(self._folder / name, self._root / target)
                changed.add((self._root / target).parent)
                crash_point("after one is moved")
            for folder in changed:
                with suppress(FileNotFoundError):
                    sync(folder)
            self._journal.unlink()
            sync(self._journal.parent)
        remove_tree(self._folder)

"""Salvage the readable rows of a damaged store into a new file."""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from broker import system
from broker.errors import StoreError
from broker.store.base import Row, Table
from broker.store.repair.maintenance import RULES, WILL_LOST, is_time
from broker.store.repair.pages import (
    HIGHEST,
    INTERIOR,
    LEAF,
    LOWEST,
    BadPage,
    Pages,
    Tree,
    entries,
    free_pages,
    start,
)
from broker.store.rows import fault
from broker.store.schema import APPLICATION_ID, COLUMNS, FORMAT, create_statements, names, tables_of
from broker.store.sqlite import (
    connect,
    explained,
    newer,
    sync_folder,
    take_lock,
)

WIDTHS = {len(names(table)) + 1: table for table in Table}  # cells of a row, with its identifier -> table


@dataclass
class Salvaged:
    """Rows that were copied, by table; what is lost for good, and what else is to be said, in lines."""

    copied: dict[str, int] = field(default_factory=dict)
    lost: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def salvage(path: str, new: str) -> Salvaged:
    """Copy what can be read of the store *path*, which stays as it is, into a store *new*.

    Raises StoreError when *new* is there already or cannot be written, and when *path* is no store.
    """
    path, new = os.path.realpath(path), os.path.realpath(new)
    if not os.path.isfile(path):
        raise StoreError(f"{path}: there is no such file")
    if os.path.exists(new):
        raise StoreError(f"{new}: is there already; name a file that is not")
    part = new + "-part"
    lock = take_lock(path)
    try:
        with explained(new):
            os.close(os.open(part, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600))
            with contextlib.closing(connect(part, "rw")) as db:
                with explained(path):
                    pages = Pages(path)
                with contextlib.closing(pages):
                    done = Salvage(path, pages, db).run()
            with open(part, "r+b") as file:
                system.sync_file(file.fileno())
            os.rename(part, new)
            sync_folder(new)
    finally:
        os.close(lock)
        with contextlib.suppress(OSError):
            os.unlink(part)
    return done


class Salvage:
    """From the trees of the tables as far as they can be walked; then from the leaves that no tree leads to.

    What such a leaf has is taken only for the gaps in its table: elsewhere it is something old.
    """

    def __init__(self, path: str, pages: Pages, db: sqlite3.Connection) -> None:
        self._path, self._pages, self._db = path, pages, db
        self._used: set[int] = set()  # pages
        self._trees: dict[Table, Tree] = {}
        self._refused: Counter[Table] = Counter()  # rows
        self._found: Counter[Table] = Counter()  # rows that no tree leads to
        self._done = Salvaged()

    def run(self) -> Salvaged:
        db, done = self._db, self._done
        db.execute("PRAGMA journal_mode = OFF")  # a file that is not finished is thrown away
        db.execute("PRAGMA synchronous = OFF")
        db.execute("BEGIN")
        for statement in create_statements():
            db.execute(statement)
        roots = self._roots()
        self._copy_meta(roots["meta"])
        for table in filter(lambda table: table.name.lower() in roots, Table):
            root, width = roots[table.name.lower()], len(names(table)) + 1
            tree = self._trees[table] = Tree(self._pages, self._used, root, width)
            for row in tree.rows():
                self._copy(table, row.id, row.cells)
        gaps = any(tree.gaps for tree in self._trees.values())
        self._tell_lost(self._search() if gaps else 0)
        self._drop_strays()
        db.execute("COMMIT")
        for table in Table:
            name = table.name.lower()
            done.copied[name] = db.execute(f"SELECT count(*) FROM {name}").fetchone()[0]
        return done

    def _roots(self) -> dict[str, int]:
        """Where each table begins; if that is lost: where it is made."""
        header = self._pages.header
        version = FORMAT
        if header:
            version, application = (int.from_bytes(header[at : at + 4], "big") for at in (60, 68))
            if application == APPLICATION_ID and version > FORMAT:
                raise newer(self._path, version)
            version = version if 1 <= version <= FORMAT else FORMAT
        tree = Tree(self._pages, self._used, 1, 5)
        told = {row.cells[1]: row.cells[3] for row in tree.rows() if row.cells[0] == "table"}
        made = {name: 2 + i for i, name in enumerate(("meta", *(table.name.lower() for table in Table)))}
        if told and not told.keys() & made.keys():
            raise StoreError(f"{self._path}: an SQLite file, but no store of pybroker")
        if tree.gaps or not header:
            self._done.notes.append("page 1 is damaged: the tables were looked for where they are made")
        there = {"meta", *(table.name.lower() for table in tables_of(version)), *told}
        roots = {name: told.get(name) for name in made if name in there}
        return {name: root if isinstance(root, int) else made[name] for name, root in roots.items()}

    def _copy_meta(self, root: int) -> None:
        bad: list[str] = []
        found: dict[Any, Any] = {}
        try:
            rows = list(entries(self._pages, root, self._used, bad))
            found = dict(row.cells for row in rows if len(row.cells) == 2)
            self._used.update(*(row.more for row in rows))
            self._used.add(root)
        except BadPage as error:
            bad.append(str(error))
        for key in ("created", "time", "wall"):
            if is_time(found.get(key)):
                self._db.execute("REPLACE INTO meta VALUES (?, ?)", (key, float(found[key])))
            elif bad and key == "time":
                self._done.lost.append(f"meta: the clock of the store ({bad[0]})")
        self._db.execute("REPLACE INTO meta VALUES ('clean', 1)")

    def _copy(self, table: Table, number: int, cells: list[Any]) -> bool:
        """Whether the row was copied, or one with its number before."""
        blobs, plain = COLUMNS[table]
        cells = [
            float(cell) if kind.endswith(" REAL") and isinstance(cell, int) else cell  # as SQLite stores 1.0
            for kind, cell in zip((*blobs, *plain), cells[1:], strict=True)
        ]
        row = Row(tuple(cells[len(blobs) :]), tuple(cells[: len(blobs)]))
        if fault(table, number, row):
            self._refused[table] += 1
            return False
        marks = ", ".join("?" * (1 + len(cells)))
        self._db.execute(f"INSERT OR IGNORE INTO {table.name.lower()} VALUES ({marks})", (number, *cells))
        return True

    def _search(self) -> int:
        """Look at every page that no tree leads to; how many there are that nothing explains."""
        free, doubtful = free_pages(self._pages), set()
        for number in range(1, self._pages.count + 1):
            if number in self._used or number in free:
                continue
            try:
                kind = self._pages.page(number)[start(number)]
            except BadPage:
                continue
            # Where a long row goes on, a page begins with the number of the next: never with one of these.
            if kind != INTERIOR and not (kind == LEAF and self._take(number)):
                doubtful.add(number)
        doubtful -= self._used | {gap.page for tree in self._trees.values() for gap in tree.gaps}
        doubtful.discard((1 << 30) // self._pages.size + 1)  # SQLite leaves this one out
        return len(doubtful)

    def _take(self, number: int) -> bool:
        """Copy the rows of a leaf that no tree leads to, where they fill a gap; whether there were any."""
        bad: list[str] = []
        taken = False
        for row in entries(self._pages, number, self._used, bad):
            table = WIDTHS.get(len(row.cells))
            if table is None or table not in self._trees:
                continue
            if not any(gap.low < row.id <= gap.high for gap in self._trees[table].gaps):
                continue
            if self._copy(table, row.id, row.cells):
                self._found[table] += 1
                self._used |= row.more
                taken = True
        if taken:
            self._used.add(number)
            self._done.lost += [f"page {number}: {each}" for each in bad]
        return taken

    def _tell_lost(self, strange: int) -> None:
        """*strange* pages may be what is missing."""
        notes, lost = self._done.notes, self._done.lost
        for table, tree in self._trees.items():
            name, found = table.name.lower(), self._found[table]
            for page, low, high, depth, why in tree.gaps:
                text = f"{name}: page {page} cannot be read ({why})"
                if strange == 0 and (depth < tree.depth or (depth == 0 and found)):
                    notes.append(f"{text}; it had no rows itself, and all below it were found")
                    continue
                first = "the first" if low == LOWEST else str(low + 1)
                last = "the last" if high == HIGHEST else str(high)
                lost.append(f"{text}: rows from {first} to {last}, but for those that were found elsewhere")
            if found:
                notes.append(f"{name}: {found} rows were found on pages that no tree leads to")
            if self._refused[table]:
                lost.append(f"{name}: {self._refused[table]} rows that make no sense")
        if self._pages.missing:
            lost.append(f"the file is {self._pages.missing} pages shorter than it says")
        if self._pages.left_out:
            notes.append(f"{self._pages.left_out} pages at the end of the WAL belong to no complete commit")

    def _drop_strays(self) -> None:
        """What a lost row leaves behind."""
        for rule in RULES:
            name = rule.table.name.lower()
            what = "UPDATE session SET will = NULL, will_delay = 0, will_due = NULL"
            what = what if rule is WILL_LOST else f"DELETE FROM {name}"
            if dropped := self._db.execute(f"{what} WHERE {rule.where}").rowcount:
                self._done.lost.append(f"{name}: {dropped} left out, since each {rule.says}")

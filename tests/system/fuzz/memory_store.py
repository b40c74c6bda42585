"""A store for fuzzing: the real tables and statements, in memory and with writes that fail on demand."""

import sqlite3

from broker.store.base import Table
from broker.store.database import read_rows
from broker.store.notes import DEVICES_PREFIX
from broker.store.schema import create_statements
from broker.store.sqlite import RETAINED_MESSAGES
from broker.store.statements import batch_statements
from tests.store.make import FakeStore


class MemoryStore(FakeStore):
    def __init__(self):
        super().__init__()
        self._db = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        self._db.executescript(";".join(create_statements()))

    def __del__(self):
        self._db.close()

    def copy(self):
        """Return a working store with the committed rows."""
        other = MemoryStore()
        self._db.backup(other._db)
        other.noted = self.noted
        return other

    def read(self, table, condition="1"):
        return list(read_rows(self._db, table, condition))

    def last_id(self, table):
        return self.select(f"SELECT max(id) FROM {table.sql_name}", ())[0][0] or 0

    def count(self, table):
        return self.select(f"SELECT count(*) FROM {table.sql_name}", ())[0][0]

    def read_retained(self):
        return [self.select(RETAINED_MESSAGES, ())]

    def select(self, sql, parameters):
        return self._db.execute(sql, parameters).fetchall()

    def write(self, batch):
        if self.failure is not None:
            raise self.failure
        for statement in batch_statements(batch):
            self._db.execute(statement.sql, statement.cells)
        self.noted = batch.clock or self.noted

    def remaining_rows(self):
        """Leave out the history of devices, which outlives their sessions."""
        found = {table.name: list(self.read(table)) for table in Table}
        found["NOTE"] = [each for each in found["NOTE"] if not each[1].values[0].startswith(DEVICES_PREFIX)]
        return {name: rows for name, rows in found.items() if rows}

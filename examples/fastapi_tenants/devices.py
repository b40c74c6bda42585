"""The SQLite database of devices and readings. Add a device with: python devices.py TENANT NAME PASSWORD"""

import hashlib
import hmac
import os
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager

from broker import Permissions

SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS device (name TEXT PRIMARY KEY, tenant TEXT, salt BLOB, hash BLOB);
CREATE TABLE IF NOT EXISTS reading (
    tenant TEXT, device TEXT, number INTEGER, value REAL, PRIMARY KEY (tenant, device, number)
);
"""


@contextmanager
def transaction() -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect("devices.db", timeout=30)) as database, database:
        yield database


def create_tables() -> None:
    with transaction() as database:
        database.executescript(SCHEMA)


def hash_password(password: str, salt: bytes) -> bytes:
    return hashlib.scrypt(password.encode(), salt=salt, n=2**14, r=8, p=1)


def add_device(tenant: str, name: str, password: str) -> None:
    salt = os.urandom(16)
    row = (name, tenant, salt, hash_password(password, salt))
    with transaction() as database:
        database.execute("INSERT INTO device VALUES (?, ?, ?, ?)", row)


def login(user_name: str, password: str) -> Permissions | None:
    """This blocks, so the broker runs it in a thread."""
    with transaction() as database:
        row = database.execute("SELECT tenant, salt, hash FROM device WHERE name = ?", [user_name]).fetchone()
    if row is None or not hmac.compare_digest(row[2], hash_password(password, row[1])):
        return None
    return Permissions(publish=[f"{row[0]}/{user_name}/#"], subscribe=[f"cmd/{user_name}"])


if __name__ == "__main__":
    create_tables()
    add_device(*sys.argv[1:])

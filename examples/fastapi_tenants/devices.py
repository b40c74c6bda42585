"""The database of devices and readings. Add a device with: python devices.py TENANT NAME PASSWORD

It is a SQLite file, unless PGDATABASE is set. PostgreSQL needs psycopg, which also reads PGHOST and PGUSER.
"""

import hashlib
import hmac
import os
import sqlite3
import sys
from contextlib import closing
from typing import Any

from broker import Permissions

IS_POSTGRESQL = "PGDATABASE" in os.environ
TABLES = [
    "device (name TEXT PRIMARY KEY, tenant TEXT, salt BYTEA, hash BYTEA)",
    "reading (id TEXT PRIMARY KEY, time FLOAT, tenant TEXT, device TEXT, number BIGINT, value FLOAT)",
]


def query(sql: str, *values: object) -> list[Any]:
    """Run one statement in a transaction of its own, and return its rows."""
    if IS_POSTGRESQL:
        import psycopg

        with psycopg.connect(connect_timeout=10) as server:
            cursor = server.execute(sql.replace("?", "%s"), values)
            return cursor.fetchall() if cursor.description else []
    with closing(sqlite3.connect("devices.db", timeout=30)) as database, database:
        return database.execute(sql, values).fetchall()


def create_tables() -> None:
    if not IS_POSTGRESQL:
        query("PRAGMA journal_mode = WAL")
    for table in TABLES:
        query(f"CREATE TABLE IF NOT EXISTS {table}")


def hash_password(password: str, salt: bytes) -> bytes:
    return hashlib.scrypt(password.encode(), salt=salt, n=2**14, r=8, p=1)


def add_device(tenant: str, name: str, password: str) -> None:
    salt = os.urandom(16)
    query("INSERT INTO device VALUES (?, ?, ?, ?)", name, tenant, salt, hash_password(password, salt))


def login(user_name: str, password: str) -> Permissions | None:
    """This blocks, so the broker runs it in a thread."""
    for tenant, salt, expected in query("SELECT tenant, salt, hash FROM device WHERE name = ?", user_name):
        if hmac.compare_digest(expected, hash_password(password, salt)):
            return Permissions(publish=[f"{tenant}/{user_name}/#"], subscribe=[f"cmd/{user_name}"])
    return None


if __name__ == "__main__":
    create_tables()
    add_device(*sys.argv[1:])

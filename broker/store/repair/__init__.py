"""Offline tools for store files, used by `pybroker store`."""

from broker.store.repair.maintenance import compact, dump, verify
from broker.store.repair.recovery import salvage

__all__ = ["compact", "dump", "salvage", "verify"]

"""The operations behind `pybroker store`."""

from broker.store.repair.compaction import compact
from broker.store.repair.copying import backup
from broker.store.repair.export import dump
from broker.store.repair.recovery import salvage
from broker.store.repair.verification import verify

__all__ = ["backup", "compact", "dump", "salvage", "verify"]

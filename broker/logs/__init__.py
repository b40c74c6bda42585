"""Append-only logs, and the readers, cursors and leases that queues and streams are built from.

A log numbers its records from 1. An offset is shown only after its record is committed, so it never
names two messages within one epoch of the log. Everything here runs in the event loop's thread.
"""

from broker.logs.appends import Append
from broker.logs.clients import QueueClient, QueueClients
from broker.logs.cursor import Cursor
from broker.logs.lease import Lease, Leases
from broker.logs.log import Log
from broker.logs.policy import LogPolicy, Retention
from broker.logs.reader import Reader
from broker.logs.registry import Logs
from broker.store.chunks import Record

__all__ = [
    "Append",
    "Cursor",
    "Lease",
    "Leases",
    "Log",
    "LogPolicy",
    "Logs",
    "QueueClient",
    "QueueClients",
    "Reader",
    "Record",
    "Retention",
]

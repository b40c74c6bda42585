"""Append-only logs, and the readers, cursors and leases that queues and streams are built from.

A log numbers its records from 1. An offset is shown only after its record is committed, so it never
names two messages within one epoch of the log. Everything here runs in the event loop's thread.
"""

from broker.queues.storage.appends import Append
from broker.queues.storage.clients import QueueClient, QueueClients
from broker.queues.storage.cursor import Cursor
from broker.queues.storage.lease import Lease, Leases
from broker.queues.storage.log import Log
from broker.queues.storage.policy import LogPolicy, Retention
from broker.queues.storage.reader import Reader
from broker.queues.storage.registry import Logs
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

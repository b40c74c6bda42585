"""Append-only logs, and the readers, cursors and leases that queues and streams are built from.

A log numbers its records from 1. An offset is shown only after its record is committed, so it never
names two messages within one epoch of the log. Everything here runs in the event loop's thread.
"""

from broker.queue_storage.appends import Append
from broker.queue_storage.clients import QueueClient, QueueClients
from broker.queue_storage.cursor import Cursor
from broker.queue_storage.lease import Lease, Leases
from broker.queue_storage.log import Log
from broker.queue_storage.policy import LogPolicy, Retention
from broker.queue_storage.reader import Reader
from broker.queue_storage.registry import Logs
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

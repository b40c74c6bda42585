"""A queue whose messages every node receives, in the broker or in Consul. See docs/broadcast-queue.md."""

from broker.broadcast.backend import PublishTimeout, QueueUnavailable, ReceiverActive
from broker.broadcast.queue import BroadcastQueue, NodeStatus, QueueStatus

__all__ = [
    "BroadcastQueue",
    "NodeStatus",
    "PublishTimeout",
    "QueueStatus",
    "QueueUnavailable",
    "ReceiverActive",
]

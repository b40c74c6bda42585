"""A queue whose messages every node receives, in the broker or in Consul.

See docs/messaging/broadcast-queue.md.
"""

from typing import TYPE_CHECKING

from broker.runtime.lazy import import_on_access

if TYPE_CHECKING:
    from broker.broadcast.backend import PublishTimeout, QueueUnavailable, ReceiverActive
    from broker.broadcast.queue import BroadcastQueue, NodeStatus, QueueStatus
else:  # every broker imports `service`, and few need the rest
    __getattr__ = import_on_access(
        __name__,
        backend=("PublishTimeout", "QueueUnavailable", "ReceiverActive"),
        queue=("BroadcastQueue", "NodeStatus", "QueueStatus"),
    )

__all__ = [
    "BroadcastQueue",
    "NodeStatus",
    "PublishTimeout",
    "QueueStatus",
    "QueueUnavailable",
    "ReceiverActive",
]

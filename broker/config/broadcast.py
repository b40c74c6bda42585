"""The [broadcast] section."""

from dataclasses import dataclass
from typing import Annotated

from broker.config.schema import Between, Section

QUEUE_NAME = "bq"


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Broadcast(Section):
    """The broker's own broadcast queue, `$queue/bq`.
    See [broadcast-queue.md](../messaging/broadcast-queue.md)."""

    publishers: tuple[str, ...] = ()
    """ClientIDs that may publish to the queue. If empty, every client may."""
    keep: Annotated[int, Between(0, 1_000_000_000)] = 1000
    """Number of recent messages to keep after every node has read them."""
    maximum_messages: Annotated[int, Between(0, 1_000_000_000)] = 0
    """Number of messages above which the oldest are deleted, even if a node has not read them.
    With 0, `queues.maximum_bytes` is the limit instead."""

"""Core: the objects shared by all parts of one broker."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from broker.config import Config
from broker.core.access import Access
from broker.core.admission import Admission
from broker.core.cluster import ClusterNode
from broker.core.pending import PendingMessages
from broker.core.publishing import PublishPipeline
from broker.core.router import DropCallback, MessageRouter
from broker.core.service import Service
from broker.core.sink import SinkRegistry
from broker.core.slices import Slicer
from broker.core.subscriptions import Subscriptions
from broker.hook.hooks import Hooks
from broker.packet.packets import Connect
from broker.runtime.store_time import StoreTime
from broker.session.flow_control import FlowControl
from broker.session.manager import SessionManager
from broker.session.session import Session
from broker.stats import Stats
from broker.store.budget import ByteBudget, Shortage
from broker.store.journal import Journal
from broker.store.notes import NoteStore
from broker.store.retained import MemoryRetainedStore
from broker.topic.tree import SubscriptionTree
from broker.transport.iteration import LoopIteration

if TYPE_CHECKING:
    from broker.session.pager import Pager


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Core:
    """Everything that a service needs. It belongs to the broker's event loop."""

    config: Config
    clock: Callable[[], float]  # monotonic seconds
    store_time: StoreTime  # for moments that are stored; see `broker.unix_time` for the system time

    access: Access
    admission: Admission
    publishing: PublishPipeline
    sinks: SinkRegistry
    subscriptions: Subscriptions

    hooks: Hooks
    stats: Stats
    budget: ByteBudget
    shortage: Shortage
    journal: Journal
    tree: SubscriptionTree[Any]  # changed only through `subscriptions`
    retained: MemoryRetainedStore
    notes: NoteStore
    router: MessageRouter
    sessions: SessionManager
    pager: Pager | None  # None without a store
    flow: FlowControl
    slicer: Slicer  # runs all bulk work
    dropped: DropCallback  # logs and counts a dropped message, and calls the observers
    drop_observers: list[DropCallback]  # begins with the `on_dropped` hooks
    flush_pending: PendingMessages
    loop_iteration: LoopIteration  # lets front ends write once, after all ready sockets have been read

    services: list[Service] = field(default_factory=list)  # in the order in which they start
    # Called after CONNACK.
    on_session_attached: list[Callable[[Session, Connect], None]] = field(default_factory=list)
    on_session_detached: list[Callable[[Session], None]] = field(default_factory=list)

    def replace_config(self, config: Config) -> None:
        """Put reloaded settings in force. They differ only in those that the parts can follow."""
        object.__setattr__(self, "config", config)

    @property
    def cluster(self) -> ClusterNode | None:
        """This broker's node, or None with the local engine and until the services have been built."""
        return next((service for service in self.services if isinstance(service, ClusterNode)), None)

    @property
    def disk_shortage(self) -> Shortage | None:
        """The room that operators see as the disk: that of the store file, or of a cluster's store."""
        if (node := self.cluster) is not None:
            return node.disk_shortage
        return None if self.shortage.disk is None else self.shortage

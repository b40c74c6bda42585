"""What the rest of the broker knows about a cluster. `broker.cluster` implements these interfaces."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from broker.core.service import Service
from broker.packet.message import Message
from broker.session.session import Session
from broker.store.budget import Shortage
from broker.topic.subscription import Subscriber, Subscription

CommandHandler = Callable[[bytes], Awaitable[bytes]]


class GroupDirectory(Protocol):
    """Tracks the members of shared subscriptions on all nodes."""

    def join(self, subscriber: Subscriber, subscription: Subscription) -> None: ...

    def leave(self, subscriber: Subscriber, shared_filter: str) -> None: ...

    def release(self, session: Session) -> None:
        """Let a session move to another node with its memberships."""

    def pass_on(self, client_id: str, shared_filter: str, message: Message) -> bool:
        """Give the message to a member other than *client_id*. Return False if none can take it.

        Raise HookUnavailable if that depends on a hook that has an outage.
        """


class ClusterNode(Service, ABC):
    """This broker as a member of a cluster."""

    name: str
    state: str  # "joining", "ready", "unavailable", "fenced" or "stopped"

    @property
    @abstractmethod
    def id(self) -> str:
        """A random ID that changes whenever the node joins."""

    @property
    @abstractmethod
    def maximum_packet_size(self) -> int:
        """The size of the largest PUBLISH that the cluster can store."""

    @property
    @abstractmethod
    def disk_shortage(self) -> Shortage | None:
        """The room for stored data in the cluster, or None if its limit is unknown."""

    @abstractmethod
    def problem(self) -> str | None:
        """Return the reason why the node refuses new clients, if it does."""

    @abstractmethod
    def warnings(self) -> list[str]:
        """Return what an operator should repair, although the cluster is serving its clients."""

    @abstractmethod
    def describe_nodes(self) -> list[dict[str, Any]]:
        """Return the known nodes in a form that can be encoded as JSON."""

    @abstractmethod
    def replaced_nodes(self) -> set[str]:
        """Return the IDs of the known nodes that have started again under another ID."""

    @abstractmethod
    def describe_lost_nodes(self) -> list[dict[str, Any]]:
        """Return the dead nodes that have neither returned, been replaced nor been dismissed.

        While this node is fenced, that includes the nodes that it knew before.
        """

    @abstractmethod
    async def dismiss_node(self, name: str) -> None:
        """Take a node out of `describe_lost_nodes` on all nodes. Raise BrokerError."""

    @abstractmethod
    async def save_devices(self) -> None:
        """Store this node's history of devices now. Raise BrokerError."""

    @abstractmethod
    def on_command(self, name: str, handler: CommandHandler) -> None:
        """Answer the requests called *name*. Each runs in a task of its own."""

    @abstractmethod
    async def share(self, kind: str, name: str, value: bytes) -> None:
        """Store a record that all nodes copy, or delete it if *value* is empty. Raise BrokerError."""

    @abstractmethod
    def shared_values(self, kind: str) -> dict[str, bytes]:
        """Return this node's copy of the records of one kind, by name."""

    @abstractmethod
    async def catch_up(self) -> None:
        """Wait until this node's copy of the shared state has every change stored so far."""

    @abstractmethod
    async def ask(self, node_id: str, name: str, data: bytes = b"", timeout: float = 1.0) -> bytes:
        """Send a request to one node and return the answer. Raise BrokerError if there is none."""

    @abstractmethod
    async def ask_all(self, name: str, data: bytes = b"", timeout: float = 1.0) -> dict[str, bytes]:
        """Send a request to the other live nodes. Return the answers that came in time, by node ID."""

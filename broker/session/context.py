"""The settings that all sessions share, and their interfaces to the connection and the store."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from broker.packet.message import Message
from broker.packet.packets import Pubrel
from broker.session.delivery import Delivery
from broker.session.flow_control import FlowControl
from broker.store.budget import ByteBudget
from broker.topic.subscription import Subscription

NEVER: Final = float("inf")


class SessionClient(Protocol):
    """What a session needs of the client that is connected to it."""

    def publish(
        self,
        message: Message,
        qos: int,
        retain: bool,
        identifiers: tuple[int, ...],
        packet_id: int = 0,
        dup: bool = False,
        after: int = 0,
    ) -> bool:
        """Queue a PUBLISH; False: dropped and counted, for this client only.

        It leaves when batch *after* of the journal is committed; 0: at once.
        """

    def publish_queued_run(self, session: Any) -> bool:
        """Send what the queue of *session*, which is `ready`, begins with in one piece; False: one by one."""

    def send(self, packet: Pubrel, after: int = 0) -> None:
        """Queue a control packet; never dropped. *after* is as in `publish`."""

    def fits_packet_size(self, message: Message, qos: int, identifiers: tuple[int, ...]) -> bool:
        """Whether the client's Maximum Packet Size allows the PUBLISH of *message*."""

    @property
    def supports_retain_as_published(self) -> bool:
        """It knows Retain As Published: 3.x does not, whoever made the subscription."""

    @property
    def handler_running(self) -> bool:
        """True while a handler is running or waiting, so that no further packet is read."""

    @property
    def full(self) -> bool:
        """Its socket takes no more: QoS 1 and 2 had better wait in the session."""


class SessionRecorder(Protocol):
    """What a session tells a durable store: every change of its state, before anybody else sees it."""

    is_persistent: bool

    @property
    def is_committed(self) -> bool:
        """Whether the session would be there after a crash in this moment."""

    def save_session(self) -> None:
        """Will, deadlines, owner or interval have changed."""

    def save_subscription(self, subscription: Subscription) -> None: ...

    def delete_subscription(self, topic_filter: str) -> None: ...

    def add_delivery(self, delivery: Delivery) -> None: ...

    def update_delivery(self, delivery: Delivery) -> int:
        """It was sent or released; gives the batch that must be committed before that leaves, or 0."""

    def uncommitted_batch(self, delivery: Delivery) -> int:
        """The batch of its last change, if that is not committed yet, else 0."""

    def delete_delivery(self, delivery: Delivery) -> int:
        """It is not ours any more; as `update_delivery`."""

    @property
    def supports_runs(self) -> bool:
        """Whether it can be told of many messages at once."""

    def add_run(self, run: Any, stored: Any, packet_id: int = 0) -> Any:
        """The session owns the messages of a QueuedRun: see record.Part."""

    def add_held(self, packet_id: int, message: Message) -> None: ...

    def delete_held(self, packet_id: int, message: Message) -> None: ...


def _nobody(session: Any) -> None:
    """Nobody looks at the deadlines of queues."""


@dataclass(slots=True, kw_only=True)
class SessionContext:
    """What all sessions of one broker share."""

    clock: Callable[[], float]
    budget: ByteBudget
    flow: FlowControl
    dropped: Callable[[str, Message | None, str], None]  # client_id, message, reason
    schedule_queue_expiry: Callable[[Any], None] = _nobody  # `queue_expires_at` of a session came nearer
    overhead: int = 0  # bytes that the objects around a message or subscription take, in the budget
    maximum_queued_messages: int = 1000
    maximum_queued_bytes: int = 1 << 26  # queued, in flight and held, of one session
    queue_full: str = "drop_newest"
    queue_qos_0: bool = False
    connection_generation: int = 0  # grows when a connection takes or leaves a session

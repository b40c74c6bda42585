"""The settings that all sessions share, and their interfaces to the connection and the store."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from broker.errors import MqttError
from broker.packet.message import Message
from broker.packet.packets import Properties, Pubrel
from broker.session.delivery import Delivery
from broker.session.flow_control import FlowControl
from broker.session.runs.memory import QueuedRun, RunRecorder
from broker.store.budget import ByteBudget, Shortage
from broker.topic.subscription import Subscription

NEVER: Final = float("inf")  # a deadline that is not set


class OwedFeed(Protocol):
    """The retained messages that an earlier connection left unsent; see mqtt/retained_feed.py."""

    def resume(self) -> None:
        """Continue on the session's new connection, starting in a later callback."""

    def wake(self) -> None:
        """Try again to send, in a later callback."""

    def release(self) -> None:
        """Release the memory that was reserved while the session was offline."""

    def give_up_place(self) -> None:
        """Continue as an ordinary feed, for which no message waits."""

    def has_older_messages(self) -> bool:
        """Return True while the backlog has messages from before the subscription."""


class SessionClient(Protocol):
    """The connected client, as its session uses it."""

    def publish(
        self,
        message: Message,
        qos: int,
        retain: bool,
        identifiers: tuple[int, ...],
        /,
        packet_id: int = 0,
        dup: bool = False,
        after: int = 0,
    ) -> bool:
        """Send a PUBLISH once journal batch *after* is committed, or immediately if *after* is 0.

        Return False if the message was dropped for this client. The drop is already counted.
        """

    def publish_queued_run(self, backlog: Any) -> bool:
        """Send the front of the session's backlog as a run, or return False. Requires `session.can_send`."""

    @property
    def takes_encoded(self) -> bool:
        """True if `publish_encoded` would have the same effect as `publish` for each message."""

    def publish_encoded(self, packets: bytes, count: int) -> None:
        """Send *count* QoS 1 PUBLISH packets that are in flight already."""

    def send(self, packet: Pubrel, after: int = 0) -> None:
        """Send a control packet, which is never dropped. See `publish` for *after*."""

    def fail(self, error: MqttError) -> None:
        """Close the connection."""

    def fits_packet_size(self, message: Message, qos: int, identifiers: tuple[int, ...], /) -> bool:
        """Return True if the PUBLISH would be within the client's Maximum Packet Size."""

    @property
    def supports_retain_as_published(self) -> bool:
        """False for MQTT 3, even if an earlier MQTT 5 connection made the subscription."""

    @property
    def handler_running(self) -> bool:
        """True while a handler is running or waiting, so that no further packet is read."""

    @property
    def is_closing(self) -> bool:
        """True once the connection is ending, so that a PUBLISH would be discarded."""

    @property
    def full(self) -> bool:
        """True if the output buffer is full, so QoS 1 and 2 messages should stay in the session."""


class DeliverySource(Protocol):
    """Sends messages through a session when it has room, and stores them itself: queues and streams."""

    def attached(self) -> None:
        """The session has a new connection, and has not resent anything yet."""

    def detached(self) -> None:
        """The connection has ended."""

    def resume(self) -> None:
        """The session may have room again. Must not send from within this call."""

    def acknowledged(self, delivery: Delivery, reason_code: int, properties: Properties) -> None:
        """A delivery of the session, not necessarily this source's, has advanced or ended."""

    def acknowledged_run(self, deliveries: list[Delivery]) -> None:
        """Like `acknowledged`, for each of these QoS 1 deliveries with a plain PUBACK."""

    def close(self) -> None:
        """The session has ended."""


class SessionRecorder(Protocol):
    """Receives each change to a session before any client sees it. `SessionRecord` documents the methods."""

    is_persistent: bool

    @property
    def is_committed(self) -> bool: ...

    @property
    def supports_runs(self) -> bool: ...

    def save_session(self) -> None: ...

    def save_subscription(self, subscription: Subscription) -> None: ...

    def delete_subscription(self, topic_filter: str) -> None: ...

    def add_delivery(self, delivery: Delivery) -> None: ...

    def add_sent_delivery(self, delivery: Delivery) -> int: ...

    def delete_delivery(self, delivery: Delivery) -> int: ...

    def add_run(self, run: QueuedRun, stored: Any, packet_id: int = 0) -> RunRecorder: ...

    def add_held(self, packet_id: int, message: Message) -> None: ...

    def delete_held(self, packet_id: int, message: Message) -> None: ...


class SessionPager(Protocol):
    """Keeps the end of a long queue on disk. `Pager` documents the methods."""

    def append_delivery(self, session: Any, delivery: Delivery, is_postponed: bool = False) -> None: ...

    def must_postpone(self, message: Message) -> bool: ...

    def append_run(self, session: Any, run: QueuedRun, stored: Any) -> Any: ...

    def refill(self, session: Any) -> None: ...

    def wake(self, session: Any) -> None: ...

    def discard(self, session: Any) -> None: ...


class SessionNumbering(Protocol):
    """Stores packet IDs ahead. `Numbering` documents the methods."""

    def record_sent(self, session: Any, count: int) -> None: ...

    def cancel(self, session: Any) -> None: ...


def ignore(subject: object) -> None:
    """Do nothing. This is the default of callbacks that are set later."""


def do_nothing() -> None:
    """Like `ignore`, for a callback without arguments."""


def no_growth(client: object) -> int:
    """The default of `SessionContext.largest_window`."""
    return 0


@dataclass(slots=True, kw_only=True, eq=False, repr=False)
class SessionContext:
    """The objects and limits shared by all sessions of one broker."""

    clock: Callable[[], float]
    budget: ByteBudget
    shortage: Shortage
    flow: FlowControl
    dropped: Callable[[str, Message | None, str], None]  # called with client_id, message and reason
    # Called with a session whose `Backlog.expires_at` has changed.
    schedule_queue_expiry: Callable[[Any], None] = ignore
    # Called with the client of a session that may no longer be at rest; see `SweepSchedule.watch`.
    watch_client: Callable[[Any], None] = ignore
    # Called when a session has filled its window, and further messages wait for the acknowledgements.
    expect_reply: Callable[[], None] = do_nothing
    # Returns the size to which a client's window may grow, or 0; see window_growth.py.
    largest_window: Callable[[Any], int] = no_growth
    overhead: int = 0  # bytes budgeted for the Python objects around each message or subscription
    maximum_queued_messages: int = 1000
    maximum_queued_bytes: int = 1 << 26  # for one session's queued, in-flight and held messages
    maximum_stored_bytes: int = 1 << 26  # the same, for a session whose queue continues on disk
    pager: SessionPager | None = None  # None without a store or a cluster
    numbering: SessionNumbering | None = None  # None without a store
    may_follow_will: Callable[[Message], bool] = lambda message: False  # as in `SessionManager`
    may_spill: bool = False  # what the disk does not take may wait in memory
    # In a cluster: called with a session's recorder, whether it is connected, and a new message or None.
    # Returns the largest backlog that the cluster's store allows.
    cluster_limit: Callable[[object, bool, Message | None], int] | None = None
    is_cluster_short: Callable[[], bool] = lambda: False  # its store is three quarters full
    # In a cluster: returns True if a session's backlog must continue in the cluster's store, from the given
    # message or from any next one.
    must_spill: Callable[[Any, Message | None], bool] | None = None
    maximum_qos2_3x: int = 65535  # unfinished QoS 2 messages to an MQTT 3 client, which cannot set a limit
    maximum_outbound_bytes: int = 1 << 22  # what may wait in a client's output queue
    maximum_outbound_packets: int = 0
    queue_full: str = "drop_newest"
    drops_beyond_count: bool = False
    queue_qos_0: bool = False
    connection_generation: int = 0  # incremented when a subscriber attaches or detaches, to expire caches

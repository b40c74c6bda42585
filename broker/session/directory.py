"""The directory through which sessions move between the nodes of a cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any

from broker.packet.message import Message
from broker.packet.reader import MAXIMUM_PACKET_SIZE
from broker.session.attempts import Attempt
from broker.session.record import SessionRecord, attach_recorder
from broker.session.session import Session
from broker.store.journal import Journal
from broker.store.rewind import Rewind

NO_CLAIM = nullcontext()


async def _do_nothing(*arguments: object) -> None:
    pass


class SessionDirectory:
    """Decides which node owns each ClientID, and stores the sessions of this node.

    This class serves a single broker, which owns every session and has no other node to wait for. A cluster
    replaces its methods. It reports its writes as journal batches, so packets wait for them as they would
    for a local store.
    """

    is_shared = False  # other nodes have sessions too, and each change of a session is saved for them

    def __init__(self, journal: Journal | None = None) -> None:
        self._journal = journal
        self.rewind: Rewind | None = None  # the latest one of the store file
        # Rebuilds the DeliverySource of a session that has arrived, from the value given to `save_source`.
        self.restore_source: Callable[[Session, bytes], Awaitable[None]] = _do_nothing
        # Prepares the DeliverySource of a session that is about to be attached.
        self.resume_source: Callable[[Session], Awaitable[None]] = _do_nothing
        # Stores what the source of this ClientID needs to have stored before the session is.
        self.flush_source: Callable[[str], Awaitable[None]] = _do_nothing

    @property
    def maximum_packet_size(self) -> int:
        """The size of the largest PUBLISH that the cluster can store."""
        return MAXIMUM_PACKET_SIZE

    @property
    def cluster_identity(self) -> str:
        """A text that all nodes share and that changes at each rewind, or "" on a single broker."""
        return ""

    def check_available(self) -> None:
        """Raise MqttError if the node cannot accept clients at the moment."""

    def claim(self, client_id: str, attempt: Attempt) -> AbstractAsyncContextManager[None]:
        """Bring the session, if there is one, to this node. Hold the ClientID's lock. Raise MqttError."""
        return NO_CLAIM

    async def has_persistent_session(self, client_id: str) -> bool:
        """Return True if the cluster has a persistent session with this ClientID that has not expired."""
        return False

    def has_moved_since(self, client_id: str, moment: float) -> bool:
        """Return True if the session has come from another node after *moment*, on the broker's clock."""
        return False

    def attach_recorder(self, session: Session) -> None:
        """Begin storing a session, within `claim`. Call this after setting its expiry interval."""
        if self._journal is not None:
            attach_recorder(session, self._journal)

    def save_login_rules(self, client_id: str, rules: bytes) -> None:
        """Store the encoded rules of a login with its session, or delete them if *rules* is empty."""

    def save_recheck(self, client_id: str, recheck: bytes) -> None:
        """Store the encoded checks that a session is owed, or delete them if *recheck* is empty."""

    async def route_earlier_messages(self) -> None:
        """Route the messages that this node has received, and those that any node has acknowledged."""

    async def before_subscribe(self, session: Session, is_shared: bool) -> None:
        """Route the messages that were acknowledged earlier, so that a new filter does not match them."""

    def refresh_retained(self) -> asyncio.Future[None] | None:
        """Begin fetching newer retained messages, if there may be any, in the pending journal batch."""
        return None

    async def sync_groups(self) -> None:
        """Wait until all nodes know of this node's changes to shared subscriptions."""

    async def announce_subscriptions(self, client_id: str, is_shared: bool) -> asyncio.Future[Any] | None:
        """Wait briefly until all nodes know of the client's new groups and streams.

        If a node is silent, return a future for the rest of the wait.
        """
        return None

    async def confirm_owner(self, session: Session) -> None:
        """Save the session. If another node has claimed it, it is discarded here along with its will."""

    async def revise_will(self, session: Session, will: Message) -> Message | None:
        """Return the message to publish for a will, or None if a lost node has left it and it is outdated."""
        return will

    def will_id(self, session: Session) -> str:
        """Return the ID that keeps two nodes from both publishing the session's will."""
        return ""

    def held_id(self, session: Session, packet_id: int) -> str:
        """Return the ID that keeps two nodes from both releasing a QoS 2 message, or "" if none can."""
        return ""

    def is_held_in_doubt(self, session: Session, packet_id: int) -> bool:
        """Return True if the store has gone back in time since this QoS 2 message was received."""
        record = session.state_recorder
        if self.rewind is None or not isinstance(record, SessionRecord):
            return False
        return record.held_row_id(packet_id) <= self.rewind.last_held_row

    def release_id(self, session: Session, message: Message) -> str:
        """Return the `held_id` of a message that is still held."""
        return ""

    def save_after(self, session: Session, stored: asyncio.Future[None]) -> None:
        """Store the session's latest changes only once *stored* has succeeded."""

    def save_source(self, client_id: str, encode: Callable[[], bytes] | None, urgent: bool = False) -> None:
        """Store `encode()` with the session: now if *urgent*, otherwise by the next checkpoint."""

"""SessionManager: all sessions by client ID, and their deadlines.

A session has three deadlines: its own expiry, its will, and the earliest expiry in its queue. They have no
timers. The broker's periodic sweep asks for the due ones, at a cost that depends only on how many are due.
"""

from __future__ import annotations

import heapq
import string
from collections.abc import Callable, Collection, Iterator
from typing import Final

from broker.packet.message import Message, text_size
from broker.session.context import NEVER, SessionContext
from broker.session.directory import SessionDirectory
from broker.session.session import Session

SESSION_OVERHEAD_BYTES: Final = 900  # budgeted for a session object, its tables and its store record
ALPHABET: Final = string.digits + string.ascii_letters  # of assigned client IDs


class DeadlineHeap:
    """Sessions ordered by one of their deadlines.

    Moving a deadline adds an entry and leaves the old one, which avoids a search. Stale entries are
    skipped when they come due, and the heap is rebuilt when they outnumber the sessions.
    """

    def __init__(self, deadline_of: Callable[[Session], float]) -> None:
        self._deadline_of = deadline_of
        self._heap: list[tuple[float, int, Session]] = []
        self._sequence = 0  # breaks ties, because sessions cannot be compared

    def schedule(self, session: Session, sessions: Collection[Session]) -> None:
        """Add the session's current deadline. *sessions* must be all sessions, for rebuilding the heap."""
        self._push(session)
        if len(self._heap) > 2 * len(sessions) + 1000:
            self._heap = []
            for existing in sessions:
                self._push(existing)

    def _push(self, session: Session) -> None:
        deadline = self._deadline_of(session)
        if deadline != NEVER:
            self._sequence += 1
            heapq.heappush(self._heap, (deadline, self._sequence, session))

    def pop_due(self, now: float) -> Iterator[Session | None]:
        """Remove one due entry for each step. Yield its session, or None if the entry is stale.

        A session that has several entries comes again unless the caller has dealt with its deadline by then.
        """
        while self._heap and self._heap[0][0] <= now:
            _, _, session = heapq.heappop(self._heap)
            yield session if self._deadline_of(session) <= now else None


class SessionManager:
    """Creates, finds and deletes sessions. Sessions may be added or deleted during iteration."""

    def __init__(self, context: SessionContext, directory: SessionDirectory | None = None) -> None:
        self.context = context
        context.may_follow_will = self.may_follow_will
        self.directory = directory or SessionDirectory()  # a cluster replaces it
        self._sessions: dict[str, Session] = {}
        self._session_deadlines = DeadlineHeap(lambda session: session.expires_at)
        self._will_deadlines = DeadlineHeap(lambda session: session.will_due)
        self._queue_deadlines = DeadlineHeap(_backlog_deadline)
        context.schedule_queue_expiry = self._schedule_queue_expiry

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[Session]:
        return iter(tuple(self._sessions.values()))

    def client_ids(self) -> Collection[str]:
        """Return a live view of the client IDs, oldest first."""
        return self._sessions.keys()

    def get(self, client_id: str) -> Session | None:
        return self._sessions.get(client_id)

    def create(self, client_id: str) -> Session:
        """Create an empty session, replacing any with the same client ID."""
        session = Session(client_id, self.context)
        self._sessions[client_id] = session
        return session

    def add(self, session: Session) -> None:
        """Add a session that has come from another node."""
        self._sessions[session.client_id] = session

    @staticmethod
    def empty_session_bytes(client_id: str, user_name: str | None) -> int:
        """Return the size of an empty session in the memory budget."""
        return text_size(client_id) + text_size(user_name or "") + SESSION_OVERHEAD_BYTES

    def may_follow_will(self, message: Message) -> bool:
        """Return True if the message is on the topic of its sender's will, or if only another node knows."""
        sender = self._sessions.get(message.client_id)
        if sender is None:
            return self.directory.is_shared
        return sender.will is not None and sender.will.message.topic_name == message.topic_name

    def delete(self, session: Session) -> bool:
        """Remove the session without clearing it. Return False if it was already removed or replaced."""
        if self._sessions.get(session.client_id) is not session:
            return False
        del self._sessions[session.client_id]
        return True

    def new_client_id(self) -> str:
        """Return an unused client ID of 23 characters with 130 random bits [MQTT5 3.1.3.1]."""
        import secrets  # slow to import

        while True:
            client_id = "a" + "".join(secrets.choice(ALPHABET) for _ in range(22))
            if client_id not in self._sessions:
                return client_id

    def schedule_deadlines(self, session: Session) -> None:
        """Schedule the session's `expires_at` and `will_due`. Call this after setting either."""
        self._session_deadlines.schedule(session, self._sessions.values())
        self._will_deadlines.schedule(session, self._sessions.values())

    def _schedule_queue_expiry(self, session: Session) -> None:
        self._queue_deadlines.schedule(session, self._sessions.values())

    def pop_due_wills(self, now: float) -> Iterator[Session | None]:
        """Yield the sessions whose will has come due, and None for each step that finds none."""
        for session in self._will_deadlines.pop_due(now):
            yield None if session is None or session.will is None else session

    def drop_expired_messages(self, now: float) -> Iterator[None]:
        """Drop the expired messages from one queue for each step."""
        for session in self._queue_deadlines.pop_due(now):
            if session is not None:
                session.ensure_backlog().drop_expired()
            yield

    def pop_expired(self, now: float) -> Iterator[Session | None]:
        """Yield the sessions that have expired [MQTT-4.1.0-2], and None for each step that finds none.

        The caller ends and deletes each one while holding the lock of its client ID.
        """
        for session in self._session_deadlines.pop_due(now):
            yield session if session is not None and self.get(session.client_id) is session else None


def _backlog_deadline(session: Session) -> float:
    return NEVER if session.backlog is None else session.backlog.expires_at

"""The part of a `Session` that its backlog and its limits use."""

from __future__ import annotations

from typing import Protocol

from broker.session.context import SessionClient, SessionContext, SessionRecorder
from broker.session.delivery import Delivery
from broker.session.flow_control import PacedSubscriber
from broker.session.inflight import Inflight
from broker.session.runs.memory import QueuedRun, SentRun


class BacklogOwner(PacedSubscriber, Protocol):
    """Accounts for the memory of all its messages, queued or not. `Session` documents the members."""

    context: SessionContext
    client: SessionClient | None
    inflight: Inflight
    state_recorder: SessionRecorder | None
    message_bytes: int
    disconnect_slow: bool

    @property
    def uses_disk(self) -> bool: ...

    @property
    def queued_count(self) -> int: ...

    @property
    def postponed_bytes(self) -> int: ...

    @property
    def free_qos2_slots(self) -> int: ...

    def ensure_inflight(self) -> Inflight: ...

    def fits_budget(self, delivery: Delivery, cost: int, is_next: bool) -> bool: ...

    def reserve_bytes(self, cost: int) -> None: ...

    def reserve_delivery(self, delivery: Delivery) -> None: ...

    def unshare(self, delivery: Delivery) -> None: ...

    def release(self, delivery: Delivery) -> int: ...

    def release_run(self, run: QueuedRun | SentRun) -> None: ...

    def drop(self, delivery: Delivery, reason: str) -> None: ...

"""A connected Client on a Wire, for testing its OutputQueue."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from broker.config import Limits, Protocol
from broker.mqtt.client import Client, ClientContext, Phase, no_fast_lane
from broker.mqtt.client_state import intern_connect_options
from broker.packet.message import Message
from broker.packet.reader import Readers, TopicNames
from broker.session.context import SessionContext
from broker.session.delivery import Delivery
from broker.session.flow_control import FlowControl
from broker.session.session import Session
from broker.stats import Stats
from broker.store.budget import ByteBudget, Shortage
from broker.store.journal import Journal
from tests.support.wire import Wire

EXPIRED = Message("t", b"", 1, expires_at=-1.0)


class Sending:
    """Exposes `output`, and counts the loop iterations in which it told the client to resume sending."""

    alive = 0

    def __init__(
        self,
        clock: Callable[[], float],
        journal: Journal,
        refused: Callable[[Client, bytes, Any, Exception], bytes | None],
        **limits: Any,
    ) -> None:
        self.wire, self.stats = Wire(), Stats(0)
        self.budget = ByteBudget(1 << 30)
        self.times_resumed = 0
        Sending.alive += 1
        of_client, readers = Limits(**limits), Readers(Limits().maximum_packet_size, TopicNames(True))
        self.client = Client(
            self.wire,
            ClientContext(
                limits=of_client, protocol=Protocol(), clock=clock, stats=self.stats, budget=self.budget,
                readers=readers, dropped=lambda *_: None, dispatch=lambda *_: None, journal=journal,
                reject_unstored=refused, serve=lambda *_: None, fast_lane=no_fast_lane,
                shared_readers={}, read=lambda *_: None,
            ),
        )  # fmt: skip
        self.client.phase, self.client.options = Phase.CONNECTED, intern_connect_options()
        self.output = self.client.output
        memory = ByteBudget(1 << 30)
        flow = FlowControl(memory, clock, 1 << 26, 30)
        context = SessionContext(
            clock=clock, budget=memory, shortage=Shortage(memory), flow=flow, dropped=self._resumed
        )
        session = self.client.session = Session("c", context)
        session.attach(self.client, 10)
        session.ensure_backlog().enqueue(Delivery(EXPIRED, 1, False))

    def _resumed(self, client_id: str, message: Message | None, reason: str) -> None:
        """A client that goes on looks at what its session has: that has expired, and there is more."""
        self.times_resumed += 1
        session = self.client.session
        assert session is not None
        asyncio.get_running_loop().call_soon(session.ensure_backlog().enqueue, Delivery(EXPIRED, 1, False))

    @property
    def loops(self) -> list[asyncio.Task[Any]]:
        """The write loops that run."""
        running = (task for task in asyncio.all_tasks() if not task.cancelling())
        return [task for task in running if "write_loop" in repr(task.get_coro())]

    def end(self) -> None:
        """Whatever happened, no byte of the budget is held then, and nothing went wrong."""
        assert len(self.loops) <= Sending.alive, "one each"
        Sending.alive -= 1
        if self.client.optional.write_task is not None:
            self.client.optional.write_task.cancel()
        self.output.close()
        assert self.budget.used == 0 and not isinstance(self.client.close_reason, AssertionError)

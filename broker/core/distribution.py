"""The last step of a publish: retain the message, route it, and say what its publisher must wait for."""

from __future__ import annotations

import asyncio
from typing import Protocol

from broker.core.fan_out import FanOut, Progress, RecordedFanOut, RefusableFanOut
from broker.core.receipt import MATCHED, UNMATCHED, Receipt
from broker.core.router import MessageRouter
from broker.core.slices import Slicer
from broker.core.source import Source
from broker.hook.base import Hold
from broker.packet.message import Message
from broker.session.manager import SessionManager
from broker.session.session import Session
from broker.store.journal import Journal
from broker.store.notes import NoteStore
from broker.topic.subscription import Subscription


class Distributor(Protocol):
    """Brings a message to its subscribers. `assembly.py` chooses the local one or that of a cluster."""

    def check(self, source: Source, message: Message) -> None:
        """Raise MqttError if the message cannot be distributed now."""

    def distribute(
        self, source: Source, message: Message, retain: bool, may_defer: bool = False, append_id: str = "",
        is_final: bool = False,
    ) -> Receipt:  # fmt: skip
        """Route a checked message, and with *retain* store it too. A failure is reported in the hold.

        *may_defer* allows serving very many offline sessions after the return. Of several messages with the
        same *append_id*, only the first is routed. A message that *is_final* can no longer be refused.
        """

    async def resume(self) -> None:
        """Finish the distribution that a crash has interrupted. Call this before any client connects."""

    def has_subscribers(self, topic_name: str) -> bool:
        """Return False if it is certain that no subscription matches."""

    def pending(self) -> asyncio.Future[None] | None:
        """Return a future for the writes so far that the journal does not cover, if any are unfinished."""


class LocalDistributor:
    """Distributes messages within this process."""

    def __init__(
        self,
        router: MessageRouter,
        journal: Journal,
        sessions: SessionManager,
        notes: NoteStore,
        slicer: Slicer,
    ) -> None:
        self._router = router
        self._journal = journal
        self._sessions = sessions
        self._notes = notes
        self._slicer = slicer

    def check(self, source: Source, message: Message) -> None:
        """Accept every message."""

    def distribute(
        self, source: Source, message: Message, retain: bool, may_defer: bool = False, append_id: str = "",
        is_final: bool = False,
    ) -> Receipt:  # fmt: skip
        router = self._router
        if retain:
            router.retain_builtin(message)
        result = router.route(message, may_defer=may_defer)
        if isinstance(result, bool):
            return MATCHED if result else UNMATCHED
        progress = None
        if is_final and self._journal.has_store:
            progress = Progress.begin(self._notes, self._journal, message)
            progress.record(result.served)
        fan_out = self._start_fan_out(message, result.remaining, progress)
        return Receipt(hold=Hold(fan_out.done, fan_out.done), message=message)

    async def resume(self) -> None:
        for progress, message, served in Progress.read_all(self._notes, self._journal):
            remaining = []
            for subscription in self._router.recipients(message.topic_name).direct:
                session = subscription.subscriber
                if served[session.client_id]:
                    served[session.client_id] -= 1  # overlapping subscriptions may each get a copy
                elif isinstance(session, Session):
                    remaining.append(subscription)
            if remaining:
                await self._start_fan_out(message, remaining, progress).done
            else:
                progress.delete()

    def _start_fan_out(
        self, message: Message, remaining: list[Subscription], progress: Progress | None
    ) -> FanOut:
        deliver = self._deliver_deferred
        unfinished = self._router.fan_outs
        fan_out: FanOut
        if progress is None:
            fan_out = RefusableFanOut(message, remaining, deliver, self._journal, unfinished)
        else:
            fan_out = RecordedFanOut(message, remaining, deliver, self._journal, unfinished, progress)
        fan_out.start(self._slicer)
        return fan_out

    def _deliver_deferred(self, message: Message, subscription: Subscription) -> None:
        session = subscription.subscriber
        if self._sessions.get(session.client_id) is session:  # it may have ended since the message was routed
            self._router.deliver(subscription.subscriber, message, subscription)

    def has_subscribers(self, topic_name: str) -> bool:
        return self._router.has_subscribers(topic_name)

    def pending(self) -> asyncio.Future[None] | None:
        return None

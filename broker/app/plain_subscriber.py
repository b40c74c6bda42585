"""Read a handler's messages from a broker without queues, such as mosquitto."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Any

from broker.app.roster import NOTES, RENEW_SECONDS, SESSION_SECONDS, Roster
from broker.errors import BrokerError, LeaseLost, NotAuthorized
from broker.outgoing.mqtt import OutgoingConnection
from broker.packet.packets import SubscribeRequest
from broker.queues.handlers.reports import WINDOW_PLACES
from broker.queues.names import GROUP
from broker.queues.remote_links import NO_RETAINED, Job, JobSubscriber, Server
from broker.runtime.diagnostics import LogLimiter, quote

log = logging.getLogger("broker.handlers")

HANDOVER_SECONDS = 3.0  # for a worker that was alone to begin sharing; it may be away
WEAKER_PROMISES = (
    "handler %s uses the persistent session %s because the broker has no queues of pybroker. "
    "These promises are weaker: that broker's limits decide how many messages wait, and mosquitto keeps none "
    "with QoS 0 for an absent worker unless it has `queue_qos0_messages true`; order holds "
    "only with one worker; one device's backlog can hold up others; a dead letter is only logged; a message "
    "that crashes the worker comes back; after a change of name or filter, this session keeps its backlog "
    "and collects more until you remove it; and a message has no sender, and gets a new id at each delivery"
)
SHARING = (
    "handler %s uses a shared subscription, because %s. mosquitto does not save those, even with "
    "`persistence true`: after it restarts, messages are lost until a worker has reconnected"
)
CLASH = (
    "different functions, in %s and %s, each get only a part of the messages for handler %s; "
    "separate them with RemoteBroker(service=...)"
)


class PlainSubscriber(JobSubscriber):
    """Its session keeps the subscription and the unanswered messages."""

    def __init__(self, server: Server, client_id: str, name: str, group: str, origin: str) -> None:
        super().__init__(server, client_id, [])
        self._name = name
        self._group = group
        self._roster = Roster(server, group, client_id, origin)
        self._warnings = LogLimiter(log)

    @property
    def is_displaced(self) -> bool:
        """True if another worker has taken this ClientID."""
        return isinstance(self._failure, LeaseLost)

    async def open(self, topic_filter: str) -> None:
        """Subscribe in the way that suits the number of workers, now and later. Raise BrokerError."""
        roster = self._roster
        if await roster.join():
            notes = roster.others.values()
            await roster.wait_until(lambda: not any(each.is_alone for each in notes), HANDOVER_SECONDS)
            known = await self._adapt(topic_filter)
            self._spawn(lambda: self._follow_roster(topic_filter, known))
        else:
            await roster.close()
            try:
                await self._share(topic_filter, f"it may not read and write {NOTES}# to see other workers")
            except NotAuthorized as error:
                raise NotAuthorized(f"{error}; allow that, or let a single worker use {NOTES}#") from None
        log.warning(WEAKER_PROMISES, self._name, self.client_id)

    async def _follow_roster(self, topic_filter: str, known: set[str]) -> None:
        roster = self._roster

        def has_changed() -> bool:
            return roster.is_displaced or roster.others.keys() != known

        try:
            while True:
                await roster.wait_until(has_changed, RENEW_SECONDS)
                if roster.is_displaced:
                    raise LeaseLost(f"another worker has taken over client {self.client_id!r:.100}")
                if has_changed():
                    known = await self._adapt(topic_filter)
                else:
                    await roster.announce(roster.note.is_alone)
        except BrokerError as error:
            self._fail(error)

    async def _adapt(self, topic_filter: str) -> set[str]:
        """Return the topics of the notes that were taken into account."""
        others = dict(self._roster.others)
        if own := self._roster.note.origin:
            for origin in {each.origin for each in others.values()} - {own, ""}:
                self._warnings.log(
                    logging.WARNING, "clash", origin, CLASH, quote(own), quote(origin), self._name
                )
        if others:
            await self._share(
                topic_filter, f"other workers have left notes: {', '.join(map(repr, others)):.1000}"
            )
        else:
            try:
                await self._replace(f"{GROUP}{self._group}/{topic_filter}", topic_filter)
            except NotAuthorized:
                await self._share(topic_filter, f"it may not subscribe to {quote(topic_filter)}")
        await self._roster.announce(is_alone=topic_filter in self._filters)
        return set(others)

    async def _share(self, topic_filter: str, reason: str) -> None:
        shared = f"{GROUP}{self._group}/{topic_filter}"
        if shared not in self._filters:
            await self._replace(topic_filter, shared)
            log.warning(SHARING, self._name, reason)

    async def _replace(self, old: str, new: str) -> None:
        """Subscribe first, so that a message in between is repeated instead of lost."""
        await self.add([new], [])
        self._filters.pop(old, None)
        await self._when_connected(lambda connection: connection.unsubscribe([old]))

    async def close(self) -> None:
        await asyncio.gather(super().close(), self._roster.close())

    def _make_request(self, topic_filter: str) -> SubscribeRequest:
        return SubscribeRequest(topic_filter, 1, retain_as_published=True, retain_handling=NO_RETAINED)

    async def _connect(self) -> OutgoingConnection:
        session = {"session_expiry_interval": SESSION_SECONDS, "receive_maximum": WINDOW_PLACES}
        return await self._server.connect(self.client_id, session)

    def _accept(self, connection: OutgoingConnection, packets: Sequence[Any]) -> None:
        if len(self._taken) + len(self._inbox) > WINDOW_PLACES:  # Receive Maximum does not limit QoS 0
            text = "%d messages wait for a handler, so further ones with QoS 0 are dropped"
            self._warnings.log(logging.WARNING, "full", "", text, WINDOW_PLACES)
            packets = [each for each in packets if each.qos]
        super()._accept(connection, packets)

    def _remember(self, job: Job) -> None:
        """Any position in the message is its publisher's, and does not identify it."""

    async def _unsubscribe(self, topic_filters: list[str]) -> None:
        pass

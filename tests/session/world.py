"""All sessions of a broker, on a store of dictionaries: links write down what they are given."""

from __future__ import annotations

import asyncio
import copy
import math
from collections.abc import Callable, Coroutine, Iterable
from itertools import chain
from typing import Any
from unittest import mock

from broker.assembly import build_core, open_store
from broker.config import Capacity, Config, Limits, Store
from broker.core.state import Core
from broker.mqtt.session_lifecycle import (
    _keep_session,
    detach_restored_sessions,
    due_session_steps,
    end_session,
    publish_will,
)
from broker.packet.enums import Version
from broker.packet.message import Message, as_message, numbered_packets
from broker.session import room, sending, withdrawal
from broker.session.backlog import Backlog
from broker.session.context import NEVER
from broker.session.delivery import Delivery
from broker.session.record import attach_recorder
from broker.session.runs.memory import QueuedRun, SentRun
from broker.session.session import Session
from broker.session.will import PendingWill, set_will
from broker.store import journal as journals
from broker.store import pacing
from broker.store.base import Table
from broker.topic.subscription import Subscription
from tests.session.make import FakeLink, Sent
from tests.store.make import FakeStore, HandWriter, loop_of
from tests.support.made import hook
from tests.support.peer import Clock


class AtOnce(HandWriter):
    """A batch is committed at the end of the turn in which it was handed over."""

    at_once = True


async def at_once(call: Callable[..., Any]) -> Any:
    """In the place of a thread."""
    return call()


class RunLink(FakeLink):
    """A link that also takes runs, as a client of the fast lane does."""

    def publish_queued_run(self, backlog: Backlog) -> bool:
        run, _ = backlog.start_run(Version.MQTT_5)
        if run is not None:
            self.sent += [Sent(one.message.payload, 1, one.packet_id) for one in run.deliveries()]
        return run is not None


def deliveries_of(entries: Iterable[Delivery | QueuedRun | SentRun]) -> list[Delivery]:
    return [
        one for entry in entries for one in ([entry] if isinstance(entry, Delivery) else entry.deliveries())
    ]


def in_flight(session: Session) -> list[Delivery | SentRun]:
    entries = [*session.inflight.entries.values(), *(session.inflight.qos1_runs or ())]
    return sorted(entries, key=lambda entry: entry.sequence)


class World:
    """Sessions, retained messages and who subscribes to what, on one store."""

    def __init__(self, store: FakeStore, clock: Clock, wall: Clock, **limits: Any) -> None:
        self.store, self.clock, self.wall, self._limits = store, clock, wall, limits
        self.drops: list[tuple[str, str]] = []
        self.links: dict[str, FakeLink] = {}
        self.loop = loop_of(clock)
        self.successors: list[World] = []
        config = Config(
            store=Store(path="fake.db"), limits=Limits(**limits), capacity=Capacity(maximum_bytes=1 << 28)
        )
        with mock.patch("broker.store.sqlite.SqliteStore", lambda *_: store):
            self.core: Core = build_core(config, [hook(on_dropped=self._dropped)], clock, self.wall)
        self.run(self._open())

    async def _open(self) -> None:
        with (
            mock.patch.object(journals, "WriterThread", AtOnce),
            mock.patch.object(asyncio, "to_thread", at_once),
        ):
            left = await open_store(self.core)
        self.core.journal.ready = True
        self.left = sorted(session.client_id for session in left)
        await detach_restored_sessions(self.core, left)

    def _dropped(self, client_id: str, message: Message | None, reason: str) -> None:
        self.drops.append((client_id, reason))

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        # The pacer follows real time. On a fast machine it would wait for a timer of this stopped clock.
        with mock.patch.multiple(pacing, IDLE_SECONDS=0.0, SAMPLE_SECONDS=math.inf):
            return self.loop.run_until_complete(work)

    def commit(self) -> None:
        """Everything gets to the store."""
        journal = self.core.journal

        async def quiet() -> None:
            await journal.wait_committed(journal.pending_batch)
            for _ in range(5):
                await asyncio.sleep(0)
            assert not journal.pending_batch and not journal._busy

        self.run(quiet())

    def forget(self) -> None:
        """The process is gone."""
        self.loop.close()

    def again(self, down: float = 0.0) -> World:
        """A world after a crash of this one, *down* seconds later; this one may go on by itself."""
        return World(copy.deepcopy(self.store), Clock(50.0), Clock(self.wall() + down), **self._limits)

    # ---- connections

    def session(self, client_id: str) -> Session:
        session = self.core.sessions.get(client_id)
        assert session is not None
        return session

    def connect(
        self,
        client_id: str,
        interval: int = 60,
        window: int = 10,
        will: PendingWill | None = None,
        supports_retain_as_published: bool = True,
    ) -> FakeLink:
        """As mqtt/handlers/connect.py does it, without packets and hooks."""
        core = self.core
        if (session := core.sessions.get(client_id)) is not None and session.connected:
            self.cut(client_id)
        session = core.sessions.get(client_id)
        if session is None:
            session = core.sessions.create(client_id)
            session.reserve_fixed_bytes(core.sessions.empty_session_bytes(client_id, f"user of {client_id}"))
        session.expiry_interval = interval
        set_will(session, will)
        session.user_name = f"user of {client_id}"
        attach_recorder(session, core.journal)
        link = self.links[client_id] = RunLink()
        link.supports_retain_as_published = supports_retain_as_published
        session.attach(link, window)
        sending.send_pending(session)
        return link

    def cut(self, client_id: str, *, normal: bool = False) -> None:
        """The connection ends; *normal*: by DISCONNECT 0x00, which deletes the will."""
        session = self.session(client_id)
        del self.links[client_id]
        left_at = self.clock()
        assert session.detach(session.client)
        if normal:
            set_will(session, None)
        if session.expiry_interval == 0:
            self.run(end_session(self.core, session))
        else:
            self.run(_keep_session(self.core, session, left_at))

    def cut_all(self) -> None:
        """What a restart is to look like: the network goes away, for all at once."""
        links = dict(self.links)
        self.links.clear()
        sessions = [session for session in self.core.sessions if session.client_id in links]
        for session in sessions:
            assert session.detach(session.client)
        self.run(detach_restored_sessions(self.core, sessions))

    def end(self, client_id: str) -> None:
        self.links.pop(client_id, None)
        session = self.session(client_id)
        session.detach(session.client)
        self.run(end_session(self.core, session))

    def publish_will(self, client_id: str) -> None:
        self.run(publish_will(self.core, self.session(client_id)))

    # ---- subscriptions and messages

    def subscribe(self, client_id: str, subscription: Subscription) -> None:
        session = self.session(client_id)
        session.subscribe(subscription)
        self.core.tree.subscribe(session, subscription)

    def unsubscribe(self, client_id: str, topic_filter: str) -> None:
        session = self.session(client_id)
        if session.unsubscribe(topic_filter):
            self.core.tree.unsubscribe(session, topic_filter)
            if topic_filter.startswith("$share/"):
                self.core.router.redistribute_shared(
                    session, withdrawal.pop_queued_shared(session, topic_filter)
                )

    def publish(self, message: Message) -> None:
        self.run(self.retain_and_route(message))

    def publish_run(self, messages: list[Message]) -> None:
        """Queue plain QoS 1 messages as one run for all sessions that have room, as the fast lane does."""
        packets = numbered_packets(messages, Version.MQTT_5, 1)
        overhead = self.core.sessions.context.overhead
        cost = sum(message.size + overhead for message in messages)
        run = QueuedRun(packets, len(messages), True, messages[0].client_id, cost, overhead)
        stored = None
        for session in self.core.sessions:
            if room.capacity(session, len(packets)) >= run.count:
                stored = session.ensure_backlog().append_run(run.copy(), stored, is_shared=True)
                sending.send_pending(session)

    async def retain_and_route(self, message: Message) -> None:
        """Hand a message to the sessions without admission checks, and without waiting for the store."""
        if message.retain:
            self.core.router.retain_builtin(message)
        self.core.router.route(message)

    def pass_time(self, seconds: float) -> None:
        self.clock.now += seconds
        self.wall.now += seconds
        self.sweep()

    def sweep(self) -> None:
        core, now = self.core, self.clock()

        async def all_of_it() -> None:
            for work in filter(None, due_session_steps(core, now)):
                await work

        self.run(all_of_it())
        list(core.retained.expire_in_steps(now))
        list(core.sessions.drop_expired_messages(now))

    # ---- what is there

    def left_after(self, when: float) -> float | None:
        """A deadline, as seconds from now."""
        return None if when == NEVER else round(when - self.clock(), 6)

    def of_message(self, message: Message) -> tuple[Any, ...]:
        expires = None if message.expires_at is None else self.left_after(message.expires_at)
        properties = sorted((name, str(value)) for name, value in message.properties.items())
        fields = (message.topic_name, message.payload, message.qos, message.retain, message.client_id)
        return (*fields, properties, expires)

    def of_delivery(self, one: Delivery) -> tuple[Any, ...]:
        options = (
            one.qos,
            one.retain,
            one.from_subscribe,
            one.subscription_ids,
            one.shared_filter,
            one.packet_id,
        )
        return (self.of_message(one.message), *options, one.state.name)

    def of_session(self, session: Session) -> dict[str, Any]:
        will = session.will
        return {
            "user": (session.user_name, session.version, session.expiry_interval),
            "will": None if will is None else (self.of_message(will.message), will.delay),
            "deadlines": (self.left_after(session.expires_at), self.left_after(session.will_due)),
            "subscriptions": sorted(session.subscriptions.values(), key=lambda each: each.topic_filter),
            "queue": [self.of_delivery(one) for one in deliveries_of(session.queue)],
            "in flight": [self.of_delivery(one) for one in deliveries_of(in_flight(session))],
            "held": {number: self.of_message(one) for number, one in session.inflight.held.items()},
            "bytes": (session.message_bytes, session.fixed_bytes, session.queued_qos_0),
        }

    def image(self) -> dict[str, Any]:
        """Everything that a restart must bring back, by client."""
        core = self.core
        found: dict[str, Any] = {session.client_id: self.of_session(session) for session in core.sessions}
        now = self.clock()
        retained = [
            self.of_message(as_message(one))
            for one in chain.from_iterable(core.retained.find_in_chunks("#", now))
        ]
        found["retained"] = sorted(retained, key=str), core.retained.size
        # A run that is sent gets packets of its own, which a restart may share again. All else is exact.
        runs = [one for each in core.sessions for one in (*each.queue, *in_flight(each))]
        packets = {id(one.packets): one.packets for one in runs if not isinstance(one, Delivery)}
        savings = sum(max(0, core.budget.holder_count(one) - 1) * len(one) for one in packets.values())
        found["budget"] = core.budget.used + savings
        return found

    def matches(self, topic_name: str) -> list[Any]:
        """Who would get a message, with what options; identifiers of merged subscriptions in any order."""
        route = self.core.tree.match(topic_name)
        direct = sorted((found.subscriber.client_id, *options(found)) for found in route.direct)
        groups = [sorted((one.client_id, *options(found)) for one, found in group) for group in route.groups]
        return [direct, sorted(groups)]

    # ---- the rows

    def check_rows(self) -> None:
        """Each row belongs to something that is there, and each message is counted by those that hold it."""
        holders: dict[int, int] = {}
        parts = []
        wanted = dict.fromkeys(Table, 0)

        def holds(message: Message) -> None:
            number = message.record.id
            holders[number] = holders.get(number, 0) + 1
            assert message.record.journal is self.core.journal

        for session in self.core.sessions:
            if session.state_recorder is not None:
                entries = [*session.queue, *in_flight(session)]
                deliveries = [one for one in entries if isinstance(one, Delivery)]
                parts += [one.stored_part for one in entries if not isinstance(one, Delivery)]
                wanted[Table.SUBSCRIPTION] += len(session.subscriptions)
                wanted[Table.DELIVERY] += len(deliveries)
                wanted[Table.HELD] += len(session.inflight.held)
                for delivery in deliveries:
                    assert delivery.record is session.state_recorder
                    holds(delivery.message)
                for held in session.inflight.held.values():
                    holds(held)
            will = session.will
            if session.state_recorder is not None or will is not None:
                wanted[Table.SESSION] += 1
            if will is not None:
                holds(will.message)
        for message in chain.from_iterable(self.core.retained.find_in_chunks("#", -1e9)):
            wanted[Table.RETAINED] += 1
            content = self.core.retained.rows.contents[as_message(message).topic_name]
            if isinstance(content, int):
                assert content not in holders
                holders[content] = 1
            else:
                holds(message)
        wanted[Table.MESSAGE] = len(holders)
        wanted[Table.PART] = len(parts)
        wanted[Table.RUN] = len({part.stored_run.id for part in parts})
        assert {table: len(rows) for table, rows in self.store.rows.items()} == wanted
        assert self.store.rows[Table.MESSAGE].keys() == holders.keys()


def options(one: Subscription) -> tuple[Any, ...]:
    """What counts of it when a message comes; which one of several merged gives its name does not."""
    flags = (one.qos, one.no_local, one.retain_as_published, sorted(one.identifiers), one.own is None)
    return (*flags, one.topic_filter if one.share_name else "")


Step = Callable[[World], None]

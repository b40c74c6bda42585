"""Bring the changes in the database to connected clients."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from math import inf

from broker.config import SqlAuth
from broker.core.revocation import refresh_permissions, update_rights
from broker.core.state import Core
from broker.core.stored_rules import save_login_rules
from broker.errors import MqttError, NotAuthorized, ReasonCode
from broker.hook.base import ClientInfo
from broker.hook.login import Login, TopicRules
from broker.hook.restrictions import CombinedRules, LoginRules
from broker.outgoing.health import Health
from broker.packet.message import Message
from broker.runtime.futures import cancel_and_wait, resolve, start_task
from broker.runtime.locks import KeyedLocks
from broker.runtime.timing import sleep

PER_SECOND = 100
SUBSCRIBE_INTERVAL_SECONDS = 1.0  # between the rechecks that one client causes
PUBLISH_INTERVAL_SECONDS = 5.0
OUTAGE_PAUSE_SECONDS = 1.0
ROOM_POLL_SECONDS = 0.25  # the end of a login can make room too


@dataclass(slots=True, kw_only=True, repr=False)
class SqlLogin(Login):
    """`rules` are the `own_rules` from the database, unless a hook has restricted them further."""

    own_rules: LoginRules | None
    client_id: str  # as the queries got it
    stored: bytes  # a digest of the hash
    rechecks: Rechecks
    subscribed_at: float = -inf  # the latest SUBSCRIBE that has caused a recheck
    refused_at: float = -inf  # likewise for a refused message

    async def before_subscribe(self, client_id: str, topic_filter: str) -> None:
        rules = self.own_rules
        as_name = topic_filter.replace("#", "#/#")  # so that the rule `a/+` does not cover `a/#`
        if rules is None or rules.decide("read", self.user_name, client_id, as_name):
            return
        clock = self.rechecks.clock
        if clock() - self.subscribed_at >= SUBSCRIBE_INTERVAL_SECONDS:
            await self.rechecks.request_and_wait(client_id)
            self.subscribed_at = clock()


class Rechecks:
    """*ask* returns a login's present rules. It raises NotAuthorized, or another MqttError in an outage.

    One recheck can always run. Others join it while *has_room* says that they would delay no login.
    """

    def __init__(
        self,
        ask: Callable[[SqlLogin], Awaitable[LoginRules | None]],
        has_room: Callable[[], bool],
        settings: SqlAuth,
        health: Health,
        clock: Callable[[], float],
    ) -> None:
        self._ask = ask
        self._has_room = has_room
        self._interval = settings.recheck or inf
        self._timeout = settings.timeout
        self._health = health
        self.clock = clock
        self._core: Core | None = None
        self._due_at = inf
        self._late_at = inf  # when the present round should have ended
        self._locks = KeyedLocks()  # by ClientID, so that an older answer never replaces a newer one
        self._periodic: OrderedDict[str, None] = OrderedDict()  # ClientIDs, in the order of their turns
        self._requested: OrderedDict[str, asyncio.Future[None]] = OrderedDict()
        self._task: asyncio.Task[None] | None = None

    def start(self, core: Core) -> None:
        """Serve this broker. A second call does nothing."""
        if self._core is None:
            self._core = core
            self.clock = core.clock
            self._due_at = self.clock() + self._interval
            core.publishing.drop_reporter.refusal_observers.append(self._on_refused_message)

    async def stop(self) -> None:
        if self._core is not None:
            self._core.publishing.drop_reporter.refusal_observers.remove(self._on_refused_message)
        self._core = None
        self._due_at = inf
        self._periodic.clear()
        while self._requested:
            resolve(self._requested.popitem()[1])
        if self._task is not None:
            await cancel_and_wait([self._task])
            self._task = None

    def sweep(self, now: float) -> Iterator[None]:
        if self._core is not None and now >= self._due_at:
            self._due_at = now + self._interval
            if not self._periodic:
                self._late_at = self._due_at
            for client_id in list(self._core.access.client_ids()):
                if self._find(client_id):
                    self._periodic[client_id] = None
                    self._wake()
                yield

    def problems(self) -> list[str]:
        if not self._periodic or self._health.cause or self.clock() <= self._late_at:
            return []
        return [
            f"rechecking the connected users takes longer than auth.sql.recheck ({self._interval:g} s), and "
            f"{len(self._periodic)} clients wait; a removed user stays connected until its turn, unless you "
            "ban it. Use fewer or quicker queries, or raise that setting; at most "
            f"{PER_SECOND} clients a second are rechecked"
        ]

    def request_all(self) -> None:
        """Begin a round at the next sweep."""
        self._due_at = -inf

    def _on_refused_message(self, client_id: str, message: Message, error: MqttError) -> None:
        login = self._find(client_id) if error.reason == ReasonCode.NOT_AUTHORIZED else None
        if login is not None and self.clock() - login.refused_at >= PUBLISH_INTERVAL_SECONDS:
            login.refused_at = self.clock()
            self._request(client_id)

    def _request(self, client_id: str) -> asyncio.Future[None]:
        """Return a future for the end of the client's recheck, whatever its result."""
        if client_id not in self._requested:
            self._requested[client_id] = asyncio.get_running_loop().create_future()
            self._wake()
        return self._requested[client_id]

    async def request_and_wait(self, client_id: str) -> None:
        """Do not wait in an outage, or behind a crowd."""
        if self._find(client_id) is None:
            return
        done = self._request(client_id)
        if not self._health.cause and len(self._requested) <= PER_SECOND:
            await asyncio.wait([done], timeout=self._timeout)

    def _wake(self) -> None:
        if self._task is None or self._task.done():
            self._task = start_task(self._work())

    async def _work(self) -> None:
        """Requests come first, but leave every second turn, or they could keep a removed user connected."""
        was_requested = False
        running: set[asyncio.Task[None]] = set()
        try:
            while self._requested or self._periodic or running:
                if running and (self._health.cause or not self._has_room()):
                    await asyncio.wait(
                        running, timeout=ROOM_POLL_SECONDS, return_when=asyncio.FIRST_COMPLETED
                    )
                    continue
                if self._requested or self._periodic:
                    was_requested = bool(self._requested) and not (was_requested and self._periodic)
                    line = self._requested if was_requested else self._periodic
                    task = start_task(self._take_turn(*line.popitem(last=False)))
                    running.add(task)
                    task.add_done_callback(running.discard)
                await sleep(1 / PER_SECOND)
        finally:
            await cancel_and_wait(running)

    async def _take_turn(self, client_id: str, done: asyncio.Future[None] | None) -> None:
        try:
            async with self._locks.lock(client_id):
                await self._recheck(client_id)
            return
        except MqttError:
            pass
        finally:
            resolve(done)
        await sleep(OUTAGE_PAUSE_SECONDS)
        self._periodic[client_id] = None

    def _find(self, client_id: str) -> SqlLogin | None:
        client = None if self._core is None else self._core.access.find(client_id)
        login = None if client is None else client.info.login
        return login if isinstance(login, SqlLogin) and login.rechecks is self else None

    async def _recheck(self, client_id: str) -> None:
        core = self._core
        login = self._find(client_id)
        if core is None or login is None:
            return
        client = core.access.find(client_id)
        assert client is not None
        try:
            rules = await self._ask(login)
            if rules != login.own_rules and self._find(client_id) is login:
                login.rules = _replace(login.rules, login.own_rules, rules)
                login.own_rules = rules
                core.access.check_login(client)  # without any topic, it keeps its messages
                _apply_rules(core, client.info)
        except NotAuthorized as refusal:
            if self._find(client_id) is login:
                client.end(refusal.with_traceback(None))


def _replace(rules: TopicRules | None, old: LoginRules | None, new: LoginRules | None) -> TopicRules | None:
    """Return *rules* with *new* in the place of *old*, and with the restrictions that hooks have added."""
    if rules is old or rules is None:
        return new
    if old is None or not isinstance(rules, CombinedRules):
        return rules if new is None else CombinedRules(new, rules)
    earlier = _replace(rules.earlier, old, new)
    return rules.later if earlier is None else CombinedRules(earlier, rules.later)


def _apply_rules(core: Core, client: ClientInfo) -> None:
    session = core.sessions.get(client.client_id)
    if session is not None and client.protocol == "mqtt":
        update_rights(core, session, client)
        save_login_rules(core, session)
    refresh_permissions(core, client.client_id)

"""Shared subscriptions across nodes [MQTT5 4.8.2].

Each member has a shared record. The publisher's node chooses one member of each matching group and names it
in the entry. The node that has this member delivers the message, or appends it again for another member.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from broker.cluster.congestion import Congestion
from broker.cluster.connection import NatsConnection
from broker.cluster.departures import Departure, Departures
from broker.cluster.entries import Addressee, Codec, note_position, position_of
from broker.cluster.errors import WriteConflict
from broker.cluster.members import Members
from broker.cluster.records import Record, SharedRecords
from broker.cluster.sequencer import Sequencer
from broker.cluster.streams import name_hash
from broker.core.state import Core
from broker.errors import HookUnavailable
from broker.hook.answers import ALLOWED, Answer
from broker.mqtt.client import Client
from broker.packet.enums import Version
from broker.packet.message import Message, encode_publish
from broker.runtime.futures import resolve
from broker.runtime.timing import sleep
from broker.session import withdrawal
from broker.session.session import Session
from broker.topic.shared import MemberReadiness
from broker.topic.subscription import Subscriber, Subscription
from broker.topic.tree import SubscriptionTree

KIND = "member"
PARALLEL_WRITES = 64
MOVE_SECONDS = 5.0  # after this, the node that asked for a session is assumed to have failed
WRITE_INTERVAL_SECONDS = 0.01  # two nodes overwrite each other's record while both have a moving session

Key = tuple[str, str]  # a `$share/` filter and a member ID


class MemberState(NamedTuple):
    """The value of a member's record."""

    node_id: str
    client_id: str
    user_name: str | None
    kind: str  # "session", "program" or "client", for a client of another front end
    qos: int
    connected: bool
    maximum_packet_size: int | None
    identifiers: list[int]

    def fits(self, message: Message) -> bool:
        if self.maximum_packet_size is None:
            return True
        qos = min(self.qos, message.qos)
        packet = encode_publish(
            message, Version.MQTT_5, qos, False, packet_id=qos, subscription_identifiers=self.identifiers
        )
        return len(packet) <= self.maximum_packet_size


@dataclass(eq=False, slots=True)
class GroupMember:
    """A member on any node, as `SharedGroup` sees it."""

    key: Key
    state: MemberState
    sequence: int
    readiness: Callable[[GroupMember, Message], MemberReadiness]

    def turn(self, message: Message, subscription: Subscription) -> int:
        return self.readiness(self, message)


class Groups:
    """Implements GroupDirectory."""

    def __init__(
        self,
        core: Core,
        nats: NatsConnection,
        shared: SharedRecords,
        nodes: Members,
        codec: Codec,
        log: Sequencer,
        congestion: Congestion,
        sync: Callable[[], Awaitable[None]],
    ) -> None:
        self._core = core
        self._nats = nats
        self._lease = nats.lease
        self._shared = shared
        self._nodes = nodes
        self._codec = codec
        self._log = log
        self._congestion = congestion
        self._sync = sync
        self._process_id = secrets.token_hex(8)
        self._local: dict[Key, Subscription] = {}
        self._departures = Departures(shared, nodes, log, sync, self._pass_on_once)
        self.reset()
        nodes.on_dead.append(self._on_node_dead)
        shared.watch(KIND, self._on_record, keep_copy=False)
        log.deliver_to_member = self.deliver
        log.sieve.has_member = lambda key: key in self._local or key in self._leaving
        core.on_session_attached.append(lambda session, connect: self._update_session(session))
        core.on_session_detached.append(self._update_session)

    def reset(self) -> None:
        """Forget the state of an ended lease. Only the program's own subscriptions outlast it."""
        self.members: dict[Key, GroupMember] = {}
        self.memberships: Counter[str] = Counter()  # by member ID
        self._tree: SubscriptionTree[Any] = SubscriptionTree()
        self._local = {key: each for key, each in self._local.items() if _kind(each.subscriber) == "program"}
        self._changed: set[Key] = set()
        # Former members, whose messages this node passes on until the future is done.
        self._leaving: dict[Key, asyncio.Future[None]] = {}
        self._left_at: dict[Key, int] = {}  # the positions of the departures that are or will be recorded
        self._next_recorded: asyncio.Future[None] | None = None  # for the departures in `_changed`
        self._recorded: asyncio.Future[None] | None = None
        self._passed_on: asyncio.Future[None] | None = None  # for the latest message to change its member
        self._next_sync: asyncio.Future[None] | None = None  # for the changes in `_changed`
        self._last_sync: asyncio.Future[None] | None = None
        self._last_known: asyncio.Future[None] | None = None  # the first step of `_last_sync`
        self._moving: dict[str, asyncio.TimerHandle] = {}  # by ClientID
        self.is_stopping = False  # all sessions are moving
        self._is_writing = False
        self._is_started = False

    def start(self) -> None:
        self._is_started = True
        for subscription in self._local.values():
            self.join(subscription.subscriber, subscription)
        self._lease.spawn(self._delete_orphans_forever(), is_vital=True)

    def _on_node_dead(self, node_id: str) -> None:
        self._lease.spawn(self._departures.recover())

    # ---- the members on this node

    def _key(self, subscriber: Subscriber, shared_filter: str) -> Key:
        if isinstance(subscriber, Session):
            return shared_filter, subscriber.client_id
        return shared_filter, f"{subscriber.client_id}@{self._process_id}"  # its ID is unique only here

    def join(self, subscriber: Subscriber, subscription: Subscription) -> None:
        key = self._key(subscriber, subscription.topic_filter)
        self._local[key] = subscription
        self._leaving.pop(key, None)
        if self._is_started:
            if key not in self.members:  # `Broker.subscribe` takes effect on this node at once
                self._add_member(key, self._state_of(subscription), 0)
            self._write_and_sync(key)

    def leave(self, subscriber: Subscriber, shared_filter: str) -> None:
        key = self._key(subscriber, shared_filter)
        if self._local.pop(key, None) is not None and self._is_started:
            self._leaving[key] = self._write_and_sync(key)
            self._left_at[key] = self._log.applied
            self._recorded = self._next_recorded = self._next_recorded or self._lease.future()

    def release(self, session: Session) -> None:
        for topic_filter in session.subscriptions:
            self._local.pop((topic_filter, session.client_id), None)

    def expect_move(self, session: Session) -> None:
        """Queue the session's messages for a while instead of passing them on.

        Its next owner replays the log from the last save, so it would deliver them a second time.
        """

        def give_up() -> None:
            self._moving.pop(session.client_id, None)
            is_here = self._core.sessions.get(session.client_id) is session
            if is_here and not (session.connected or self.is_stopping):
                self._core.router.redistribute_shared(session, withdrawal.pop_queued_shared(session))

        if timer := self._moving.get(session.client_id):
            timer.cancel()
        self._moving[session.client_id] = asyncio.get_running_loop().call_later(MOVE_SECONDS, give_up)

    def leave_all(self) -> None:
        """End the memberships that cannot outlast this process."""
        for subscription in tuple(self._local.values()):
            if not isinstance(subscription.subscriber, Session):
                self.leave(subscription.subscriber, subscription.topic_filter)

    async def wait_for_departures(self) -> None:
        """Wait until the departures so far are recorded. A session is saved without a group only then."""
        if self._recorded is not None:
            await asyncio.shield(self._recorded)

    async def wait_for_passed_messages(self) -> None:
        """Wait until the messages that were given to other members so far are in the log."""
        if self._passed_on is not None:
            await asyncio.shield(self._passed_on)

    async def settle(self) -> None:
        """Wait until every live node acts on the joins and leaves so far."""
        if self._last_sync is not None:
            await asyncio.shield(self._last_sync)

    async def wait_until_known(self) -> None:
        """Like `settle`, but do not wait for the routing of the messages of members that have left."""
        if self._last_known is not None:
            await asyncio.shield(self._last_known)

    def _update_session(self, session: Session) -> None:
        if self._local:
            for topic_filter in session.subscriptions:
                if (topic_filter, session.client_id) in self._local:
                    self._write((topic_filter, session.client_id))

    def _state_of(self, subscription: Subscription) -> MemberState:
        subscriber = subscription.subscriber
        is_session = isinstance(subscriber, Session)
        user = subscriber if is_session else self._core.access.find(subscriber.client_id)
        client = subscriber.client if is_session else None
        return MemberState(
            self._lease.node_id,
            subscriber.client_id,
            None if user is None else user.user_name,
            _kind(subscriber),
            subscription.qos,
            not is_session or subscriber.connected,
            client.options.maximum_packet_size if isinstance(client, Client) else None,
            list(subscription.identifiers),
        )

    # ---- records

    def _write_and_sync(self, key: Key) -> asyncio.Future[None]:
        self._write(key)
        if self._next_sync is None:
            self._next_sync = self._last_sync = self._lease.future()
            self._last_known = self._lease.future()
        return self._next_sync

    def _write(self, key: Key) -> None:
        self._changed.add(key)
        if self._is_started and not self._is_writing:
            self._is_writing = True
            self._lease.spawn(self._write_changes(), is_vital=True)

    async def _write_changes(self) -> None:
        while self._changed:
            keys = list(self._changed)
            self._changed.clear()
            synced, self._next_sync = self._next_sync, None
            known = self._last_known
            recorded, self._next_recorded = self._next_recorded, None
            for start in range(0, len(keys), PARALLEL_WRITES):
                await asyncio.gather(*map(self._write_record, keys[start : start + PARALLEL_WRITES]))
            resolve(recorded)
            if synced is not None:
                self._lease.spawn(self._finish_changes(keys, known, synced), is_vital=True)
            await sleep(WRITE_INTERVAL_SECONDS)
        self._is_writing = False

    async def _write_record(self, key: Key) -> None:
        name = "\0".join(key)
        if key in self._leaving and key not in self._local:
            departure = Departure(self._lease.node_id, *key, self._left_at[key])
            # If the client has joined again on another node, that node keeps or restores the record.
            record = await self._shared.get(KIND, name)
            with contextlib.suppress(WriteConflict):
                if not record.value or not self._is_other_live_node(_decode(record).node_id):
                    await self._shared.delete(KIND, name, record.sequence)
            await self._departures.begin(departure)
            return
        if key in self._left_at:
            await self._departures.end(Departure(self._lease.node_id, *key, self._left_at.pop(key)))
        if key in self._local:
            await self._shared.put(KIND, name, json.dumps(self._state_of(self._local[key])).encode())

    def _is_other_live_node(self, node_id: str) -> bool:
        return node_id != self._lease.node_id and self._nodes.is_live(node_id)

    async def _finish_changes(
        self, keys: list[Key], known: asyncio.Future[None] | None, synced: asyncio.Future[None]
    ) -> None:
        await self._sync()
        resolve(known)
        if self._leaving:
            await self._log.catch_up()
            await self._log.flush()
        for key in keys:
            if self._leaving.get(key) is synced:
                del self._leaving[key]
                self._write(key)
        resolve(synced)

    def _on_record(self, record: Record) -> None:
        shared_filter, _, member_id = record.name.partition("\0")
        key = (shared_filter, member_id)
        state = _decode(record) if record.value else None
        if state is not None:
            if key not in self._local:  # each login writes the record
                self._core.access.forget_reads(state.client_id)
            self._add_member(key, state, record.sequence)
        elif member := self.members.pop(key, None):
            self._tree.unsubscribe(member, shared_filter)
            self.memberships[member_id] -= 1
            if not self.memberships[member_id]:
                del self.memberships[member_id]
        if key in self._local and (state is None or state.node_id != self._lease.node_id):
            self._write(key)  # a former owner's write came late

    def _add_member(self, key: Key, state: MemberState, sequence: int) -> None:
        member = self.members.get(key)
        if member is None:
            member = self.members[key] = GroupMember(key, state, sequence, self._readiness)
            self._tree.subscribe(member, Subscription(key[0]))
            self.memberships[key[1]] += 1
        member.state = state
        member.sequence = sequence

    async def _delete_orphans_forever(self) -> None:
        """Delete the records that no node has claimed for a whole lease."""
        while True:
            orphans = [(each, each.sequence) for each in self.members.values() if self._is_orphan(each)]
            await sleep(self._lease.seconds)
            await self._departures.recover()  # in case the nodes that saw a death have died too
            for member, sequence in orphans:
                if member.sequence == sequence and self._is_orphan(member):
                    with contextlib.suppress(WriteConflict):
                        await self._shared.delete(KIND, "\0".join(member.key), sequence)

    def _is_orphan(self, member: GroupMember) -> bool:
        if member.state.node_id == self._lease.node_id:
            return member.key not in self._local
        return not self._nodes.is_known(member.state.node_id) and self._nodes.is_first()

    # ---- messages

    def _readiness(self, member: GroupMember, message: Message) -> MemberReadiness:
        state = member.state
        local = self._local.get(member.key)
        if member.key in self._leaving and not self._is_other_live_node(state.node_id):
            return MemberReadiness.REFUSES
        if self._ask_permission(member, message.topic_name) is not ALLOWED:
            return MemberReadiness.REFUSES
        if local is not None and state.kind == "session":
            is_connected = local.subscriber.connected
        else:
            is_connected = state.connected and self._nodes.is_live(state.node_id)
        if not is_connected:
            can_queue = state.kind == "session" and message.qos and state.qos
            return MemberReadiness.OFFLINE if can_queue else MemberReadiness.REFUSES
        if not state.fits(message):
            return MemberReadiness.REFUSES
        if (state.node_id, state.client_id) in self._congestion.reported or self._is_closing(member):
            return MemberReadiness.CONGESTED
        return MemberReadiness.READY

    def _ask_permission(self, member: GroupMember, topic_name: str) -> Answer:
        state = member.state
        permissions = self._core.router.read_permissions
        if permissions is None or state.kind == "program":
            return ALLOWED
        local = self._local.get(member.key)
        if local is None:  # its listener and login are known only to its own node, which checks again
            return permissions.ask_for_user(state.user_name, state.client_id, topic_name)
        return permissions.ask(local.subscriber, topic_name)

    def _is_closing(self, member: GroupMember) -> bool:
        """Return True for an MQTT client that is still connected to this node, which is stopping."""
        local = self._local.get(member.key) if self._core.router.is_stopping else None
        return local is not None and isinstance(local.subscriber, Session) and local.subscriber.connected

    def choose(self, message: Message) -> tuple[Addressee, ...]:
        """Return one member of each group that matches a new message."""
        addressees = []
        for group in self._tree.match(message.topic_name).groups:
            chosen = group.choose(message, None, self._core.config.protocol.shared_choice, message.client_id)
            if chosen is None:
                self._core.dropped("", message, "no_shared_member")
                continue
            member: GroupMember = chosen[0]
            addressees.append((*member.key, member.state.node_id))
            backlog = self._congestion.reported.get((member.state.node_id, member.state.client_id))
            if backlog is not None and message.qos and not message.is_unawaited:
                self._congestion.charge(backlog, message)
        return tuple(addressees)

    def deliver(self, addressee: Addressee, message: Message, position: int = 0, is_new: bool = True) -> None:
        """Deliver a message if its member is on this node, or pass it on if the member has just left.

        A message that comes from another member's backlog waits for the end of a hook's outage.
        """
        try:
            self._deliver(addressee, message, position)
        except HookUnavailable:
            shared_filter, member_id, _ = addressee
            if is_new:
                self._core.dropped(member_id, message, "hook_failed")
            else:
                retry = partial(self._deliver_held, addressee, message, position)
                self._core.router.retries.hold(shared_filter, member_id, message, retry)

    def _deliver_held(self, addressee: Addressee, message: Message, position: int) -> None:
        shared_filter, member_id, _ = addressee
        if (shared_filter, member_id) in self._local:
            self._deliver(addressee, message, position)
        elif not (self._is_started and self.pass_on("", shared_filter, message)):
            self._core.dropped(member_id, message, "no_shared_member")

    def _deliver(self, addressee: Addressee, message: Message, position: int) -> None:
        shared_filter, member_id, node_id = addressee
        key = (shared_filter, member_id)
        subscription = self._local.get(key)
        if subscription is not None:
            note_position(message, position)
            subscriber = subscription.subscriber
            is_offline = isinstance(subscriber, Session) and not subscriber.connected
            may_pass_on = is_offline and not (self.is_stopping or member_id in self._moving)
            permission = self._core.router.ask_permission(subscriber, message.topic_name)
            if not permission.verdict():
                self._core.dropped(member_id, message, permission.drop_reason)
            elif not (may_pass_on and self._append_for_other(key, message, MemberReadiness.READY)):
                self._core.router.hand_over(subscriber, message, subscription)
                if self._core.flow.overflowed:
                    self._congestion.note_overflow(message)
        elif key in self._leaving:
            member = self.members.get(key)
            has_rejoined = member is not None and member.state.node_id == node_id != self._lease.node_id
            if has_rejoined and self._nodes.is_live(node_id):
                return
            self._pass_on_once(shared_filter, member_id, message, position)

    def _pass_on_once(self, shared_filter: str, member_id: str, message: Message, position: int) -> None:
        """Give a former member's message to any member, which may be the same client on another node."""
        if not self._append_for_other((shared_filter, ""), message, MemberReadiness.CONGESTED, position):
            self._core.dropped(member_id, message, "no_shared_member")

    def pass_on(self, client_id: str, shared_filter: str, message: Message) -> bool:
        if not self._is_started:
            return True  # the session's next owner has the message
        key = (shared_filter, client_id)
        can_wait = self._core.router.is_stopping and key in self._local  # in the queue of its own session
        worst = MemberReadiness.OFFLINE if can_wait else MemberReadiness.CONGESTED
        if self._append_for_other(key, message, worst):
            return True
        for member, _ in self._tree.group(shared_filter) or ():
            if member.key != key:
                self._ask_permission(member, message.topic_name).raise_if_outage()
        return False

    def _append_for_other(
        self, key: Key, message: Message, worst: MemberReadiness, position: int = 0
    ) -> bool:
        """Several nodes may pass one message on. If they know its *position*, NATS stores only the first."""
        position = position or position_of(message)
        append_id = f"pass-{position}-{name_hash(key[0])}" if position and message.qos else ""
        group = self._tree.group(key[0])
        chosen = None if group is None else group.choose(message, self.members.get(key))
        if chosen is None or self._readiness(chosen[0], message) > worst:
            return False
        member: GroupMember = chosen[0]
        members = ((*member.key, member.state.node_id),)
        entry = self._codec.encode(message, 0, members)
        if len(entry) >= self._nats.max_bytes:
            return False
        self._passed_on = self._log.add(entry, message, members, append_id).sent
        return True


def _decode(record: Record) -> MemberState:
    return MemberState(*json.loads(record.value))


def _kind(subscriber: Subscriber) -> str:
    if isinstance(subscriber, Session):
        return "session"
    return "program" if getattr(subscriber, "is_program", False) else "client"

"""Takes messages from the publish pipeline and sends them to all nodes.

QoS 1 and 2 go through the log, even to subscribers on this node. QoS 0 is delivered here at once, and sent to
the other nodes without being stored. To retain it, the log gets a second entry, which is not routed
unless it follows a will; see late_wills.py.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from broker.cluster.congestion import Congestion
from broker.cluster.connection import NatsConnection
from broker.cluster.entries import DIRECT, KEEP, WILL, Addressee, Codec, encode_properties
from broker.cluster.errors import Fenced
from broker.cluster.groups import Groups
from broker.cluster.outbox import Batch, Outbox
from broker.cluster.quota import Quota
from broker.cluster.retained import LOCAL_PREFIX
from broker.cluster.sequencer import Sequencer
from broker.cluster.tick import Tick
from broker.core.device_events import EVENT_PREFIX
from broker.core.distribution import LocalDistributor
from broker.core.receipt import MATCHED, Receipt
from broker.core.source import SYS, Source
from broker.core.state import Core
from broker.errors import MqttError
from broker.hook.base import Hold
from broker.packet.message import Message
from broker.runtime.futures import fail
from broker.store.order import Action

FRAMING_BYTES = 64  # the headers of an entry, and of the batch or record around it
MAX_NAMES_BYTES = 2 * 65535 + FRAMING_BYTES  # the longest topic and ClientID
MAX_ENTRIES_PER_MESSAGE = 16  # each holds a copy of the payload

Part = tuple[bytes, tuple[Addressee, ...]]  # one entry of a message, and the members that it names


class ClusterDistributor:
    """Retains and routes messages on all nodes. Implements Distributor."""

    def __init__(
        self,
        core: Core,
        nats: NatsConnection,
        codec: Codec,
        log: Sequencer,
        groups: Groups,
        congestion: Congestion,
        quota: Quota,
    ) -> None:
        self._core = core
        self._nats = nats
        self._lease = nats.lease
        self._codec = codec
        self._log = log
        self._groups = groups
        self._congestion = congestion
        self._quota = quota
        self._router = core.router
        self._local = LocalDistributor(core.router, core.journal, core.sessions, core.notes, core.slicer)
        self._overflowed = core.flow.overflowed
        self.live = Outbox(nats, core.budget, self._send_live, Tick(0, core.store_time.now))
        self.has_joined = False
        self.is_available = False
        self.dropped = 0  # QoS 0 messages that were not sent to the other nodes

    def check(self, source: Source, message: Message) -> None:
        if not self.has_joined:
            raise Fenced()
        size = len(message.payload)
        if message.properties:
            size += len(encode_properties(message))
        if size + MAX_NAMES_BYTES > self._nats.max_bytes:
            names = message.topic_name + message.client_id
            size += len(names.encode())
            self._nats.check_size(size + FRAMING_BYTES)
        outbox = self._log.outbox if message.qos or message.retain else self.live
        if outbox.room is not None and not self._core.budget.has_room(size):
            raise self._core.budget.limit_error()
        if (
            message.qos == 2
            and source.session is not None
            and not self._core.budget.allows(Action.HOLD_QOS_2_IN_CLUSTER)
        ):
            raise self._core.budget.limit_error()  # saving and releasing the held messages needs the rest
        if self._congestion.reported and message.qos:
            for backlog in self._congestion.matching(message.topic_name):
                self._core.flow.check_ceiling(source, backlog, message)
        if message.retain or message.qos == 2:
            self._quota.check_message(source, message)

    def distribute(
        self, source: Source, message: Message, retain: bool, may_defer: bool = False, append_id: str = "",
        is_final: bool = False,
    ) -> Receipt:  # fmt: skip
        is_event = source is SYS and message.topic_name.startswith(EVENT_PREFIX)
        if not is_event and (source.origin == "sys" or message.topic_name.startswith(LOCAL_PREFIX)):
            return self._local.distribute(source, message, retain)
        hold = self._submit(message, retain, append_id, is_will=source.origin == "will")
        return MATCHED if hold is None else Receipt(hold=hold, message=message)

    async def resume(self) -> None:
        """Do nothing, because the log holds every message until all sessions have it."""

    def has_subscribers(self, topic_name: str) -> bool:
        return True  # other nodes may have some

    def _submit(self, message: Message, retain: bool, append_id: str, is_will: bool) -> Hold | None:
        if self._overflowed:
            self._overflowed.clear()
        if not (self.has_joined and self._lease.is_held()):
            return _failed(Fenced())
        members = self._groups.choose(message) if self._groups.members else ()
        is_live = not (message.qos or append_id)
        flags = DIRECT | KEEP if retain and not is_live else DIRECT
        if is_will:
            flags |= WILL
        entry = self._codec.encode(message, flags, members)
        if retain:
            self._quota.count_retained(message)
        further: Sequence[Part] = ()
        if len(entry) + FRAMING_BYTES // 2 > self._nats.max_bytes:
            size = len(self._codec.encode(message))
            spare_bytes = self._nats.max_bytes - FRAMING_BYTES // 2 - size
            if spare_bytes < 0:
                if append_id or not message.qos or message.is_unawaited:  # no refusal reports it
                    self._core.dropped(message.client_id, message, "store_failed")
                return _failed(self._nats.size_error(size))
            members, *others = map(tuple, self._divide(message, members, spare_bytes))
            entry = self._codec.encode(message, flags, members)
            further = [(self._codec.encode(message, 0, each), each) for each in others]
        if is_live:
            return self._submit_live(message, retain, [(entry, members), *further])
        batch = self._log.add(entry, message, members, append_id)
        if retain:
            self._log.retain(batch, message.topic_name, entry)
        if further:
            for number, (entry, members) in enumerate(further):
                batch = self._log.add(entry, message, members, append_id and f"{append_id}+{number}")
        if self._congestion.reported and not message.is_unawaited:
            for backlog in self._congestion.matching(message.topic_name):
                self._congestion.charge(backlog, message)
        room = self._log.outbox.room
        if room is None or batch.hold is None:
            return batch.hold
        return Hold(batch.hold.acknowledgement, room)

    def _divide(self, message: Message, members: Sequence[Addressee], limit: int) -> list[list[Addressee]]:
        """Divide members into parts of at most *limit* bytes. Drop the longest names if not all fit."""
        parts: list[list[Addressee]] = [[]]
        used = 0
        for size, member in sorted((len("\0".join(each).encode()) + 1, each) for each in members):
            if used + size > limit:
                if size > limit or len(parts) == MAX_ENTRIES_PER_MESSAGE:
                    self._core.dropped(member[1], message, "store_failed")
                    continue
                parts.append([])
                used = 0
            parts[-1].append(member)
            used += size
        return parts

    def pending(self) -> asyncio.Future[None] | None:
        return self._log.outbox.pending()

    def _submit_live(self, message: Message, retain: bool, parts: list[Part]) -> Hold | None:
        room = None
        if self.is_available or retain:
            logged = self._log_retained(message) if retain else None
            for entry, members in parts:
                batch = self.live.add(entry, message, members)
                if logged is not None:  # a client that subscribes too late for the entry finds it retained
                    batch.prerequisite = logged
            room = self.live.room or (self._log.outbox.room if retain else None)
        else:
            self.dropped += 1
        if retain:
            self._log.late_wills.note_live(message.topic_name)
        self._router.route(message, to_groups=False)
        for _, members in parts:
            for addressee in members:
                self._groups.deliver(addressee, message)
        return None if room is None else Hold(reading=room)

    def _log_retained(self, message: Message) -> asyncio.Future[None]:
        """Retain a message without routing it. The future is done when the log has it."""
        entry = self._codec.encode(message, KEEP)
        batch = self._log.add(entry, message)
        self._log.retain(batch, message.topic_name, entry)
        return batch.sent

    async def _send_live(self, batch: Batch) -> None:
        if not await self._nats.send_live(batch.encode(self._nats.max_bytes)):
            self.dropped += len(batch.entries)


def _failed(error: MqttError) -> Hold:
    future = asyncio.get_running_loop().create_future()
    fail(future, error)
    return Hold(future)

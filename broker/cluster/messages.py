"""Takes messages from the publish pipeline and sends them to all nodes.

QoS 1 and 2 go through the log, even to subscribers on this node. QoS 0 is delivered here at once, and sent to
the other nodes without being stored.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import chain

from broker.cluster.congestion import Congestion
from broker.cluster.connection import Connection
from broker.cluster.entries import DIRECT, Addressee, Codec, encode_properties
from broker.cluster.errors import Fenced
from broker.cluster.groups import Groups
from broker.cluster.outbox import Batch, Outbox
from broker.cluster.quota import Quota
from broker.cluster.retained import RetainedMessages
from broker.cluster.sequencer import Sequencer
from broker.core.distribution import LocalDistributor
from broker.core.receipt import MATCHED, Receipt
from broker.core.source import Source
from broker.core.state import Core
from broker.errors import MqttError
from broker.futures import fail
from broker.hook.base import Hold
from broker.packet.message import Message

FRAMING_BYTES = 64  # the headers of an entry, and of the batch or record around it
MAX_NAMES_BYTES = 2 * 65535 + FRAMING_BYTES  # the longest topic and ClientID
MAX_ENTRIES_PER_MESSAGE = 16  # each holds a copy of the payload


class ClusterDistributor:
    """Retains and routes messages on all nodes. Implements Distributor."""

    def __init__(
        self,
        core: Core,
        nats: Connection,
        codec: Codec,
        log: Sequencer,
        retained: RetainedMessages,
        groups: Groups,
        congestion: Congestion,
        quota: Quota,
    ) -> None:
        self._core = core
        self._nats = nats
        self._lease = nats.lease
        self._codec = codec
        self._log = log
        self._retained = retained
        self._groups = groups
        self._congestion = congestion
        self._quota = quota
        self._router = core.router
        self._local = LocalDistributor(core.router, core.journal, core.sessions)
        self._overflowed = core.flow.overflowed
        self.live = Outbox(nats, core.budget, self._send_live)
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
        outbox = self._log.outbox if message.qos else self.live
        if outbox.room is not None and not self._core.budget.has_room(size):
            raise self._core.budget.limit_error()
        if message.qos == 2 and source.session is not None and self._core.budget.is_low:
            raise self._core.budget.limit_error()  # saving and releasing the held messages needs the rest
        if self._congestion.reported and message.qos:
            for backlog in self._congestion.matching(message.topic_name):
                self._core.flow.check_ceiling(source, backlog, message)
        if message.retain or message.qos == 2:
            self._quota.check_message(source, message)

    def distribute(
        self, source: Source, message: Message, retain: bool, may_defer: bool = False, append_id: str = ""
    ) -> Receipt:
        if source.origin == "sys" or message.topic_name.startswith("$SYS/"):
            return self._local.distribute(source, message, retain)
        hold = self._submit(message, retain, append_id)
        return MATCHED if hold is None else Receipt(hold=hold, message=message)

    def has_subscribers(self, topic_name: str) -> bool:
        return True  # other nodes may have some

    def _submit(self, message: Message, retain: bool, append_id: str) -> Hold | None:
        if self._overflowed:
            self._overflowed.clear()
        if not (self.has_joined and self._lease.is_held()):
            return _failed(Fenced())
        members = self._groups.choose(message) if self._groups.members else ()
        entry = self._codec.encode(message, DIRECT, members)
        if retain:
            self._quota.count_retained(message)
        further: Sequence[bytes] = ()
        if len(entry) + FRAMING_BYTES // 2 > self._nats.max_bytes:
            size = len(self._codec.encode(message))
            spare_bytes = self._nats.max_bytes - FRAMING_BYTES // 2 - size
            if spare_bytes < 0:
                if append_id or not message.qos:  # no negative acknowledgement reports it
                    self._core.dropped(message.client_id, message, "store_failed")
                return _failed(self._nats.size_error(size))
            parts = self._divide(message, members, spare_bytes)
            members = tuple(chain.from_iterable(parts))
            entry = self._codec.encode(message, DIRECT, tuple(parts[0]))
            further = [self._codec.encode(message, 0, tuple(part)) for part in parts[1:]]
        if not message.qos and not append_id:
            return self._submit_live(message, retain, entry, further, members)
        batch = self._log.add(entry, message.client_id, append_id)
        if retain:
            batch.retained = self._retained.write(message, append_id)
        if further:
            for number, entry in enumerate(further):
                batch = self._log.add(entry, message.client_id, append_id and f"{append_id}+{number}")
        if self._congestion.reported:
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

    def _submit_live(
        self,
        message: Message,
        retain: bool,
        entry: bytes,
        further: Sequence[bytes],
        members: tuple[Addressee, ...],
    ) -> Hold | None:
        hold = None
        if self.is_available or retain:
            batch = self.live.add(entry)
            if retain:
                batch.retained = self._retained.write(message)
            for each in further:
                self.live.add(each)
            if self.live.room is not None:
                hold = Hold(reading=self.live.room)
        else:
            self.dropped += 1
        self._router.route(message, to_groups=False)
        for addressee in members:
            self._groups.deliver(addressee, message)
        return hold

    async def _send_live(self, batch: Batch) -> None:
        if not await self._nats.send_live(batch.encode()):
            self.dropped += len(batch.entries)


def _failed(error: MqttError) -> Hold:
    future = asyncio.get_running_loop().create_future()
    fail(future, error)
    return Hold(future)

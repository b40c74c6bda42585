"""OutputQueue: what is on its way to one client's socket."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, Generic, NamedTuple, TypeVar

from broker.config import Limits
from broker.errors import MqttError
from broker.hook.validation import future_error
from broker.mqtt.identity import NO_BACKPRESSURE, ClientIdentity
from broker.stats import Stats
from broker.store.budget import ByteBudget
from broker.store.journal import Journal
from broker.transport.base import Connection, LoopIteration, Octets

# bytes that may collect within one turn of the loop before they are written
FLUSH_THRESHOLD_BYTES: Final = 256 * 1024
MAX_UNREAD_CONTROL_BYTES: Final = 64 * 1024  # bytes of control packets for a socket that takes none: too many
LOW_MEMORY_UNREAD_CONTROL_BYTES: Final = 1024  # the same when memory is short
MAX_GATED_ACKS: Final = 4096  # acknowledgements that wait for a commit: enough not to read any more
PUBLISH: Final = 0x30  # first byte, without the other flags
QOS_1: Final = 0x32
ACKNOWLEDGEMENTS: Final = (0x40, 0x50)  # first bytes of PUBACK and PUBREC
FINAL_ACKNOWLEDGEMENTS: Final = (0x40, 0x70)  # first bytes of PUBACK and PUBCOMP
MAX_WITHHELD_BYTES: Final = 5 * 65535  # one acknowledgement for every Packet Identifier
UNCHARGED_PACKETS: Final = 256  # beyond these, the budget also counts each waiting packet's object
PACKET_OVERHEAD_BYTES: Final = 56
# cost of the retained messages that a turn of the loop sends, one each, to all that are fed
FEED_COST_PER_ITERATION: Final = 64
NO_PACKETS: Final[list[Octets]] = []  # of all that have none, as most do; nothing may be put into it
# What waits in the gate: batch, packet, what is told of a refusal, how many packets; 0: it is no run.
GateEntry = tuple[int, bytes, Any, int]
MIN_FEED_COST_PER_CLIENT: Final = 4  # the same for one client, however many are fed


class HeldAck(NamedTuple):
    """What stands in the gate *message* an acknowledgement that waits for more than a commit."""

    future: asyncio.Future[None]  # an error in it refuses the acknowledgement
    message: Any  # what is told of a refusal


class Flusher:
    """Writes what the clients of a broker have collected: each once, at the end of the turn.

    One for all of them: to wake a write loop each costs 2 us a turn and client, this 0.3 (CPython 3.11).
    """

    __slots__ = ("_dirty", "_turn")

    def __init__(self, turn: LoopIteration) -> None:
        self._turn = turn
        self._dirty: list[OutputQueue[Any]] = []

    def add(self, outbound: OutputQueue[Any]) -> None:
        """Flush *outbound* when everybody who is ready now has been read."""
        if not self._dirty:
            self._turn.at_end(self._flush)
        self._dirty.append(outbound)

    def _flush(self) -> None:
        dirty, self._dirty = self._dirty, []
        for outbound in dirty:
            try:
                outbound.flush_unless_blocked()
            except Exception as error:
                if not outbound.closed:
                    outbound.on_write_error(error)


@dataclass(slots=True, kw_only=True)
class OutputContext:
    """What all Outbounds of one broker share."""

    limits: Limits
    clock: Callable[[], float]
    stats: Stats
    budget: ByteBudget
    journal: Journal
    flusher: Flusher = field(default_factory=lambda: Flusher(LoopIteration()))


T = TypeVar("T", bound=OutputContext)


class OutputQueue(ClientIdentity, Generic[T]):
    """Packets of one client that wait to be written; the part of Client that sees to it.

    `put` never waits. Packets collect and are written once per turn of the loop by the Flusher, or
    earlier when a burst grows large. While the socket takes no more (`blocked`) the queue is
    bounded: `full` tells when 256 packets or the bytes allowed wait, and whoever sends data must ask
    first. Control packets are always taken; `should_pause_reading` tells when too many of them go unread.
    `write_loop` runs only while the socket is blocked or there is a feed.

    What promises that something is stored goes through the `gate` (`put_after_commit`), in order, and leaves
    when the journal has committed it, or when what it is HeldAck for is done; while anything is in it, what
    must stay behind that goes there as well. `cork` holds back everything. Both are a CommitWaiter of the
    journal.
    """

    __slots__ = ("_bytes", "_context", "_packets", "closed")

    def __init__(self, connection: Connection, context: T) -> None:
        super().__init__(connection)
        self._context = context
        self._packets = NO_PACKETS
        self._bytes = 0
        self.closed = False

    @property
    def budget(self) -> ByteBudget:
        return self._context.budget

    # ---- what Client does for it

    def on_writable(self) -> None:
        """The socket takes data again."""

    def start_write_loop(self) -> None:
        """Run `write_loop`: the socket takes no more, or there is a feed."""

    def on_write_error(self, error: Exception) -> None:
        """A bug of ours: nothing can be written any more."""

    def build_negative_ack(self, acknowledgement: bytes, about: Any, failure: Exception) -> bytes | None:
        """*acknowledgement* must not be sent; gives what is sent instead. *about* is what `put_after_commit`
        got.
        """

    # ---- taking

    def put(self, data: Octets, count: int = 1) -> None:
        """Take a packet for the socket, or *count* of them in one."""
        packets, context = self._packets, self._context
        if packets is NO_PACKETS:
            packets = self._packets = []
        packets.append(data)
        self._bytes += len(data)
        context.stats.messages_sent += count
        waiting = self.backpressure
        if waiting is not NO_BACKPRESSURE and (waiting.blocked or waiting.cork_batch):
            self._count_blocked(len(data))
        elif len(packets) == 1:
            context.flusher.add(self)
        elif self._bytes > FLUSH_THRESHOLD_BYTES:
            self.flush()

    def put_control(self, data: bytes, count: int = 1) -> None:
        """Take a packet that is never dropped for data, or *count* of them in one."""
        waiting = self.backpressure
        if waiting is not NO_BACKPRESSURE:
            if waiting.withheld is not None and data[0] in FINAL_ACKNOWLEDGEMENTS:
                waiting.withheld += data
                self.budget.reserve(len(data))
                self._context.stats.messages_sent += count
                if len(waiting.withheld) > MAX_WITHHELD_BYTES:
                    self.release_acknowledgements()
                return
            if waiting.blocked:
                waiting.control_bytes += len(data)
        self.put(data, count)

    @property
    def withholds_acknowledgements(self) -> bool:
        return self.backpressure.withheld is not None

    def withhold_acknowledgements(self, until: asyncio.Future[Any]) -> None:
        """Delay PUBACK and PUBCOMP packets to slow the client down. Other packets overtake them."""
        if not self.closed:
            self._ensure_backpressure().withheld = bytearray()
            until.add_done_callback(lambda _: self.release_acknowledgements())

    def release_acknowledgements(self) -> None:
        """Send the withheld acknowledgements, and stop withholding."""
        withheld = self.backpressure.withheld
        if withheld is not None:
            self.backpressure.withheld = None
            self.budget.release(len(withheld))
            if withheld and not self.closed:
                self.put_control(bytes(withheld), 0)

    def _count_blocked(self, size: int) -> None:
        if self.closed:
            self._packets, self._bytes = NO_PACKETS, 0
            return
        limits = self._context.limits
        waits = self._ensure_backpressure()
        if len(self._packets) > UNCHARGED_PACKETS:
            size += PACKET_OVERHEAD_BYTES
        waits.blocked_bytes += size
        self.budget.reserve(size)
        waiting = self._bytes + self._connection.pending()
        too_many = 0 < limits.maximum_outbound_packets <= len(self._packets)
        waits.full = too_many or waiting >= limits.maximum_outbound_bytes

    @property
    def should_pause_reading(self) -> bool:
        """Whether the peer leaves so many control packets unread that it must not be read any more."""
        waiting = self.backpressure
        if waiting is NO_BACKPRESSURE:
            return False
        most = LOW_MEMORY_UNREAD_CONTROL_BYTES if self.budget.is_low else MAX_UNREAD_CONTROL_BYTES
        unread: bool = waiting.control_bytes > most
        if unread or waiting.gated_bytes <= MAX_GATED_ACKS:
            return unread
        gate: Iterable[GateEntry] = waiting.gate or ()
        return sum(1 + count * (data[0] in ACKNOWLEDGEMENTS) for _, data, _, count in gate) > MAX_GATED_ACKS

    # ---- the gate

    def put_after_commit(self, batch: int, data: bytes, about: Any = None, count: int = 0) -> None:
        """Take a packet that leaves when *batch* is committed and all that was put here before has left.

        With *about* a HeldAck it waits for that as well; *batch* is -1 if for nothing else. With a *count* it
        is as many: PUBLISH, or PUBACKs, and *about* a StoredRun.
        """
        if self.closed:
            return
        waiting = self._ensure_backpressure()
        if waiting.gate is None:
            waiting.gate = deque()
        waiting.gate.append((batch, data, about, count))
        self._count_gated(len(data))
        if batch > 0:
            self._context.journal.add_waiter(self)
        elif len(waiting.gate) == 1:
            self._open_gate(self._context.journal.committed_batch)

    def cork(self, batch: int) -> None:
        """Nothing leaves before *batch* is committed, unless that is 0; if it fails the connection ends."""
        if batch > self.backpressure.cork_batch:
            self.flush()
            self._ensure_backpressure().cork_batch = batch
            self._context.journal.add_waiter(self)

    def on_commit(self, number: int) -> bool:
        """See CommitWaiter."""
        self._open_gate(number)
        if 0 < self.backpressure.cork_batch <= number:
            self._uncork()
        return self._waits

    def on_commit_failed(self, number: int, failure: Exception) -> bool:
        """See CommitWaiter: PUBACK and PUBREC are refused, QoS 1 goes out all the same, all else is owed
        still.
        """
        if self.backpressure.cork_batch and not self.closed:
            self.backpressure.cork_batch = 0
            self._connection.abort()
            return False
        kept: deque[GateEntry] = deque()
        refuse = self.build_negative_ack  # which may close us
        for batch, data, about, count in tuple(self.gate or ()):
            if 0 < batch <= number and data[0] in ACKNOWLEDGEMENTS:
                messages = (
                    about.revoke() if count else (about.message if isinstance(about, HeldAck) else about,)
                )
                for at, message in enumerate(messages):
                    single = data[4 * at : 4 * at + 4] if count else data
                    refusal = refuse(single, message, failure)
                    if refusal and not self.closed:  # it takes the place of what it refuses
                        self._count_gated(len(refusal) - len(single))
                        kept.append((0, refusal, None, 0))
            elif data[0] & 0xF6 == QOS_1 and not self.closed:
                self._leave(data, count)
            else:
                kept.append((batch, data, about, count))
        if not self.closed:
            self._ensure_backpressure().gate = kept
            self._open_gate(self._context.journal.committed_batch)
        return self._waits

    @property
    def _waits(self) -> bool:
        return bool(self.gate or self.backpressure.cork_batch) and not self.closed

    def _count_gated(self, size: int) -> None:
        self._ensure_backpressure().gated_bytes += size
        self.budget.reserve(size)

    def _open_gate(self, number: int) -> None:
        """What waits for batch *number* or earlier leaves, in order."""
        gate = self.gate
        while gate and gate[0][0] <= number and not self.closed:
            about = gate[0][2]
            if isinstance(about, HeldAck):
                if not about.future.done():
                    self._watch(about.future)
                    break
                if (failure := future_error(about.future)) is not None:
                    self._refuse_held(gate.popleft()[1], about.message, failure)
                    continue
            self._leave(*gate.popleft()[1::2])
        if gate is not None and not gate and self.gate is gate:
            self._ensure_backpressure().gate = None  # an empty deque takes as much as three connections
        self._tell_unblocked()

    def _watch(self, until: asyncio.Future[None]) -> None:
        if self._ensure_backpressure().hold_future is not until:
            self._ensure_backpressure().hold_future = until
            until.add_done_callback(self._held_no_more)

    def _held_no_more(self, until: asyncio.Future[None]) -> None:
        self._ensure_backpressure().hold_future = None
        if not self.closed:
            self._open_gate(self._context.journal.committed_batch)

    def _refuse_held(self, data: bytes, about: Any, failure: MqttError) -> None:
        refusal = self.build_negative_ack(data, about, failure)  # which may close us
        if not self.closed:
            self._count_gated(-len(data))
            if refusal:
                self.put_control(refusal)

    def _leave(self, data: bytes, count: int) -> None:
        self._count_gated(-len(data))
        (self.put if data[0] & 0xF0 == PUBLISH else self.put_control)(data, count or 1)

    def _uncork(self) -> None:
        self._ensure_backpressure().cork_batch = 0
        if not self.blocked:
            self._unblock()
        if self.backpressure.write_loop_running:
            self._wake()

    # ---- writing

    def flush_unless_blocked(self) -> None:
        """The turn of the loop is at its end."""
        if not self.backpressure.blocked:
            self.flush()

    def flush(self) -> None:
        """Write all that has collected, in one call."""
        packets = self._packets
        if packets and not self.backpressure.cork_batch:
            self._packets, self._bytes = NO_PACKETS, 0
            if not self.closed:
                self.write(packets[0] if len(packets) == 1 else b"".join(packets))

    def write(self, data: Octets) -> None:
        """Write *data* now, behind what was written before."""
        self._context.stats.bytes_sent += len(data)
        if self._info is not None:
            self._info.bytes_sent += len(data)
        self._connection.write(data)
        pending = self._count_pending()
        if pending and not self.blocked:
            if pending >= self._context.limits.maximum_outbound_bytes or self.budget.is_low:
                self._block(pending)
            self._wake()  # the write loop gives the socket a turn before it calls it blocked

    def _block(self, pending: int) -> None:
        waiting = self._ensure_backpressure()
        waiting.blocked = True
        waiting.blocked_since = self._context.clock()
        waiting.last_pending_bytes = pending

    def _count_pending(self) -> int:
        """Keep what the connection holds in the budget; gives it, or 0 once it has ended: it lingers only."""
        if self.closed:
            return 0
        pending: int = self._connection.pending()
        if pending or self.backpressure is not NO_BACKPRESSURE:
            waiting = self._ensure_backpressure()
            if pending != waiting.pending_reserved_bytes:
                self.budget.reserve(pending - waiting.pending_reserved_bytes)
                waiting.pending_reserved_bytes = pending
        return pending

    async def write_loop(self) -> None:
        """See to a socket that takes no more, and to feeds, until there is nothing left of either."""
        try:
            while not self.closed:
                if self.backpressure.cork_batch:
                    await self._woken()
                    continue
                if not self.blocked:
                    await self._write_turn()
                if self.blocked:
                    await self._connection.drain()
                    self._unblock()
                elif feed := self._ensure_backpressure().retained_feeds:
                    await self._send_feed(feed)
                elif not self._connection.pending():
                    return
        finally:
            self._ensure_backpressure().write_loop_running = False

    async def _write_turn(self) -> None:
        """Write; a socket that still holds bytes one turn of the loop later takes no more."""
        self.flush()
        if self._connection.pending():
            await asyncio.sleep(0)
            pending = self._count_pending()
            if pending and not self.blocked:
                self._block(pending)

    def _wake(self) -> None:
        waiting = self._ensure_backpressure()
        waker = waiting.waker
        if not waiting.write_loop_running and not self.closed:
            waiting.write_loop_running = True
            self.start_write_loop()
        elif waker is not None and not waker.done():
            waker.set_result(None)

    async def _woken(self) -> None:
        waker = self._ensure_backpressure().waker = asyncio.get_running_loop().create_future()
        await waker

    def _unblock(self) -> None:
        """The socket has taken everything: what waited behind it goes on."""
        waiting = self._ensure_backpressure()
        waiting.blocked = waiting.full = False
        waiting.control_bytes = 0
        self._release()
        self._count_pending()
        self.flush()
        self._tell_unblocked()
        if not self.closed:
            self.on_writable()

    def _tell_unblocked(self) -> None:
        unblocked = self.backpressure.unblocked
        if unblocked is not None and not unblocked.done():
            unblocked.set_result(None)

    def _release(self) -> None:
        if self.backpressure is not NO_BACKPRESSURE:
            self.budget.release(self.backpressure.blocked_bytes)
            self.backpressure.blocked_bytes = 0

    async def wait_to_resume_reading(self) -> None:
        """Wait while the peer leaves too many control packets unread."""
        while self.should_pause_reading and not self.closed:
            unblocked = self._ensure_backpressure().unblocked = asyncio.get_running_loop().create_future()
            await unblocked

    async def wait_drained(self) -> None:
        """Wait until the socket has taken all there is, or is lost."""
        while self.blocked and not self.closed:
            await self._connection.drain()
            await asyncio.sleep(0)  # the write loop goes on now

    def is_stalled(self, now: float, seconds: float, completed: int = 0) -> bool:
        """Return True if bytes wait and the client has made no progress for *seconds*.

        A slow reader can take minutes to empty the kernel's buffers, so a change in the number of
        *completed* messages counts as progress too.
        """
        if not self.blocked:
            return False
        pending, waiting = self._connection.pending(), self._ensure_backpressure()
        if pending != waiting.last_pending_bytes or completed != waiting.completed_seen:
            waiting.completed_seen = completed
            waiting.last_pending_bytes, waiting.blocked_since = pending, now
        return now - waiting.blocked_since >= seconds

    def discard_output(self) -> None:
        """Throw away what was not written."""
        self._packets, self._bytes = NO_PACKETS, 0
        self._release()

    def close_output(self) -> None:
        """Nothing is written any more."""
        if self.closed:
            return
        self.closed = True
        self.discard_output()
        waiting = self.backpressure
        if waiting is not NO_BACKPRESSURE:
            self.release_acknowledgements()
            waiting.gate, waiting.cork_batch = None, 0
            self.budget.release(waiting.gated_bytes + waiting.pending_reserved_bytes)
            waiting.gated_bytes = waiting.pending_reserved_bytes = 0
            if waiting.retained_feeds is not None:
                waiting.retained_feeds.clear()  # a write loop that waits may hold it for a while
                waiting.retained_feeds = None
            self._tell_unblocked()

    # ---- many retained messages: sent as the client takes them, never all at once

    @property
    def has_retained_feed(self) -> bool:
        """Whether a feed is on its way: another one must not begin, only wait."""
        return bool(self.backpressure.retained_feeds)

    def add_retained_feed(self, topic_filter: str, steps: Iterator[int]) -> None:
        """Run *steps* little by little; each puts at most one message and gives its cost, or 0: not now.

        Feeds take their turns one after the other, and those that wait have not begun: a walk through
        the retained messages holds memory only while it runs.
        """
        waiting = self._ensure_backpressure()
        if waiting.retained_feeds is None:
            waiting.retained_feeds = {}
        waiting.retained_feeds.setdefault(topic_filter, []).append(steps)
        self._wake()

    def cancel_retained_feed(self, topic_filter: str) -> None:
        """What *topic_filter* was to bring is out of date."""
        if self.backpressure.retained_feeds:
            self.backpressure.retained_feeds.pop(topic_filter, None)

    def resume_retained_feeds(self) -> None:
        """Something was acknowledged: a feed that waits may go on."""
        if self.has_retained_feed:
            self._wake()

    async def _send_feed(self, feed: dict[str, list[Iterator[int]]]) -> None:
        """Some of it, and less the more clients are fed: then everybody else has a turn."""
        stats = self._context.stats
        stats.feeding += 1
        try:
            if self._send_some(feed, max(MIN_FEED_COST_PER_CLIENT, FEED_COST_PER_ITERATION // stats.feeding)):
                await asyncio.sleep(0)
                return
        finally:
            stats.feeding -= 1
        self.flush()
        if not self._connection.pending():  # else the write loop sees to the socket first
            await self._woken()

    def _send_some(self, feed: dict[str, list[Iterator[int]]], left: int) -> bool:
        """The first of *feed* until it has cost *left*; False when the client must take something first."""
        topic_filter, waiting = next(iter(feed.items()))
        while left > 0 and not self.blocked and feed.get(topic_filter) is waiting:
            cost = next(waiting[0], None)
            if cost is None:
                waiting.pop(0)
                if not waiting and feed.get(topic_filter) is waiting:
                    del feed[topic_filter]
                break
            if cost == 0:
                return False
            left -= cost
        return True

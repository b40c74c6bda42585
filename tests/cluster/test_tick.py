"""When batches wait for the common tick. A stopped wall clock makes each wait last a whole interval."""

import asyncio
from types import SimpleNamespace

import pytest

from broker.cluster.lease import Lease
from broker.cluster.outbox import MAX_PACED_ENTRIES, Outbox
from broker.cluster.tick import MAX_FRUITLESS_WAITS, Tick
from broker.packet.message import Message
from broker.store.budget import ByteBudget
from tests.support.peer import run_async

NEVER = 3600
MESSAGE = Message("t")


class Sender:
    """An outbox that notes the size of each batch. *followers* entries arrive while one is under way."""

    def __init__(self, interval):
        lease = Lease(NEVER, pytest.fail)
        lease.begin()
        self.tick = Tick(interval, lambda: 0.0)
        nats = SimpleNamespace(lease=lease, max_bytes=1 << 20)
        self.outbox = Outbox(nats, ByteBudget(1 << 30), self._send, self.tick)
        self.sizes = []
        self.followers = 0

    async def _send(self, batch):
        self.sizes.append(batch.count)
        for _ in range(self.followers):
            self.add()
        self.followers = 0

    def add(self, append_id=""):
        return self.outbox.add(b"entry", MESSAGE, (), append_id).sent


@run_async
async def test_publisher_with_one_message_in_flight_never_waits():
    sender = Sender(NEVER)
    for _ in range(10):
        await sender.add()
    assert sender.sizes == [1] * 10


@pytest.mark.parametrize(
    ("hurry", "size"),
    [
        (lambda sender: sender.outbox.flush(), 3),
        (lambda sender: sender.add("will"), 4),
        (
            lambda sender: asyncio.gather(*(sender.add() for _ in range(MAX_PACED_ENTRIES))),
            MAX_PACED_ENTRIES + 3,
        ),
    ],
    ids=["flush", "single", "many"],
)
@run_async
async def test_busy_node_collects_entries_until_something_is_urgent(hurry, size):
    sender = Sender(NEVER)
    sender.followers = 1
    await sender.add()
    for _ in range(2):
        await asyncio.sleep(0.01)
        sender.add()
    assert sender.sizes == [1]
    await hurry(sender)
    assert sender.sizes == [1, size]


@run_async
async def test_interval_of_zero_turns_pacing_off():
    sender = Sender(0)
    sender.followers = 2
    await sender.add()
    while pending := sender.outbox.pending():
        await pending
    assert sender.sizes == [1, 2]


@run_async
async def test_pacing_rests_when_publishers_wait_for_their_acknowledgements(monkeypatch):
    monkeypatch.setattr("broker.cluster.tick.monotonic", lambda: 0.0)
    tick = Tick(0.001, lambda: 0.0)
    waits = 0
    for _ in range(3 * MAX_FRUITLESS_WAITS):
        tick.note_sent(has_more=True)
        waiting = asyncio.create_task(tick.wait())
        await asyncio.sleep(0)
        waits += not waiting.done()
        await waiting
    assert waits == MAX_FRUITLESS_WAITS

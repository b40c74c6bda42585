"""A backlog on disk stays correct in every order of reads, commits and changes to its session.

A case names a starting state and some steps, which are methods of `Scene`. Each order of the steps runs while
the store is held. Then the store is released and the clients take what is left. Every message must have been
delivered once, dropped once for a reason that applies to it, or discarded with its session.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections import Counter

import pytest

from broker import HookBase
from broker.packet.packets import Connect, Pingreq, Pingresp, Puback
from broker.store.base import Table
from broker.store.budget import OFFLINE_WINDOW_BYTES
from tests.support.broker_scenes import KEPT, V5, config
from tests.support.durable import Machine
from tests.support.held_store import HeldStore
from tests.support.peer import WAIT, run_async
from tests.support.wire import turns
from tests.system.durability.backlogs import Reader, assert_nothing_is_left, away

MEMORY_BYTES = 4_000_000  # a connected client then needs several pages for the backlog
MESSAGE_BYTES = 3600
MESSAGE_EXPIRY_SECONDS = 10
# The first message is too large for the window of an offline session, so it and all others wait on disk.
BACKLOG = ["large", *["plain", "expiring", "secret"] * 5]
COMPACTED = ["plain", "secret"] * 9  # enough small messages for their rows to be replaced with one
SHARED_FILTER = "$share/g/t/#"
# The client acknowledges nothing during the steps, so it is sent the large message at most.
ONE_AT_A_TIME = {**KEPT, "receive_maximum": 1}


def name_of(message):
    """Return the kind and number of a message, such as "plain-4"."""
    return message.payload.rstrip(b".").decode()


def kind_of(name):
    return name.partition("-")[0]


class Observer(HookBase):
    """Records dropped messages, and can withdraw the permission for secret ones."""

    def __init__(self):
        self.allows_secrets = True
        self.drops = []

    def user_may_receive(self, user_name, client_id, topic_name):
        return self.allows_secrets or topic_name != "t/secret"

    def on_dropped(self, client_id, message, reason):
        self.drops.append((name_of(message), reason))


class Scene:
    """The offline client "c" with a backlog on disk, and the things that can happen to it."""

    def __init__(self, machine, observer):
        self.machine = machine
        self.broker = machine.broker
        self.observer = observer
        self.store = HeldStore(self.broker)
        self.peer = None
        self.published = []
        self.calls = []  # calls of the Broker API that may wait for a commit
        self.drop_reasons = {}  # for the kinds of message that must no longer be sent to "c"
        self.has_ended = False

    def publish(self, kinds):
        for kind in kinds:
            name = f"{kind}-{len(self.published)}"
            self.published.append(name)
            payload = name.encode().ljust(OFFLINE_WINDOW_BYTES if kind == "large" else MESSAGE_BYTES, b".")
            properties = {"message_expiry_interval": MESSAGE_EXPIRY_SECONDS} if kind == "expiring" else {}
            call = self.broker.publish(f"t/{kind}", payload, qos=1, properties=properties)
            self.calls.append(asyncio.create_task(call))

    async def fill(self, topic_filter, kinds):
        await away(self.machine, "c", topic_filter, qos=1, keep_alive=0)
        self.publish(kinds)
        await asyncio.gather(*self.calls)

    async def run(self, steps):
        async with self.store:
            for step in steps:
                await getattr(self, step)()
                await turns(20)
        await asyncio.gather(*self.calls)

    # ---- the steps

    async def read(self):
        await self.store.release_read()

    async def commit(self):
        await self.store.release_commit()

    async def connect(self, clean_start=False):
        """Connect or take over, without waiting for the CONNACK, which may need a commit."""
        self.peer = self.machine.peer()
        self.peer.send(Connect("c", V5, clean_start=clean_start, keep_alive=0, properties=ONE_AT_A_TIME))

    async def leave(self):
        if self.peer is not None:
            self.peer.drop()
            self.peer = None

    async def append(self):
        self.publish(["plain"])

    async def compact(self):
        """Commit some small messages, but not the batch that replaces their rows with one."""
        self.publish(COMPACTED)
        await turns()
        await self.commit()
        assert Table.RUN in (await self.store.next_batch()).rows

    async def expire_messages(self):
        self.drop_reasons["expiring"] = "expired"
        await self.machine.advance(MESSAGE_EXPIRY_SECONDS + 1)

    async def revoke(self):
        self.drop_reasons["secret"] = "not_authorized"
        self.observer.allows_secrets = False
        self.broker.ask_again()

    async def expire_session(self):
        self.drop_reasons["expiring"] = "expired"
        self.has_ended |= self.peer is None
        await self.machine.advance(KEPT["session_expiry_interval"] + 1)

    async def delete(self):
        self.has_ended = True
        self.calls.append(asyncio.create_task(self.broker.delete_session("c")))

    async def clean_start(self):
        self.has_ended = True
        await self.connect(clean_start=True)

    # ---- the outcome

    async def receive(self, peer, is_done):
        """Acknowledge messages until `await is_done(names)` is true, and return their names."""
        names = []
        deadline = time.monotonic() + WAIT  # `asyncio.timeout` can be lost in the `wait_for` of `Peer.recv`
        while True:
            is_late = time.monotonic() > deadline
            was_done = await is_done(names)
            peer.send(Pingreq())
            while not isinstance(packet := await peer.recv(), Pingresp):
                names.append(name_of(packet))
                peer.send(Puback(packet.packet_id))
                deadline = time.monotonic() + WAIT
            if was_done:
                return names
            assert not is_late, f"no more messages arrive after {names}"
            await asyncio.sleep(0.001)

    async def has_no_backlog(self, _names):
        return not any(each.queued or each.message_bytes for each in await self.broker.list_sessions())

    async def is_accounted_for(self, names):
        return len(names) + len(self.observer.drops) >= len(self.published)

    async def resume(self):
        """Connect "c" again and return the names of the messages that it gets."""
        reader = await Reader(self.machine).connect()
        return await self.receive(reader.peer, self.has_no_backlog)

    def check_drops(self, trimmed=()):
        """Check that each drop had a reason and was reported once. Return the names of the other messages."""
        dropped = Counter(name for name, _ in self.observer.drops)
        assert [name for name, count in dropped.items() if count > 1] == []
        for name, reason in self.observer.drops:
            was_trimmed = reason == "queue_full" and name in trimmed
            assert was_trimmed or reason == self.drop_reasons.get(kind_of(name)), (name, reason)
        return [name for name in self.published if name not in dropped]


def every_order(*cases, full=()):
    """Parametrize `steps`. In "a b: c d", the steps a and b come first, and c and d follow in every order."""
    parameters = []
    for case in (*cases, *full):
        first, _, rest = case.rpartition(":")
        marks = [pytest.mark.full] if case in full else []
        for order in sorted(set(itertools.permutations(rest.split()))):
            steps = [*first.split(), *order]
            parameters.append(pytest.param(steps, id="-".join(steps), marks=marks))
    return pytest.mark.parametrize("steps", parameters)


@pytest.fixture(autouse=True)
def no_logged_errors(caplog):
    """The broker only logs an exception in its background work."""
    yield
    assert [each.getMessage() for each in caplog.get_records("call") if each.levelno >= logging.ERROR] == []


def make_machine(folder, observer, **settings):
    return Machine(folder, config(maximum_bytes=MEMORY_BYTES, **settings), hooks=observer)


@every_order(
    "expire_messages connect: read read commit",
    "expire_messages: connect read delete",
    "connect: read commit connect",
    "connect: read commit clean_start",
    "compact: connect read commit",
    full=[
        "connect expire_messages delete read read commit",
        "connect: connect expire_messages clean_start read commit",
        "connect: leave revoke expire_messages read commit",
        "compact: connect expire_messages expire_session read commit",
        "append: connect expire_messages delete read commit",
    ],
)
@run_async
async def test_backlog_arrives_once_and_in_order(tmp_path, steps):
    observer = Observer()
    async with make_machine(tmp_path, observer) as machine:
        scene = Scene(machine, observer)
        await scene.fill("t/#", BACKLOG)
        await scene.run(steps)
        received = await scene.resume()
        await assert_nothing_is_left(machine)
        kept = scene.check_drops()
        assert received == ([] if scene.has_ended else kept)
        assert [name for name in received if kind_of(name) in scene.drop_reasons] == []


@every_order(
    "append read append: read commit expire_session",
    # The second drop reads the compacted row, and leaves the rest of its messages in memory.
    "revoke connect leave read append read: append read connect",
    full=[
        "append: connect expire_messages expire_session read commit",
        "append read append connect: revoke leave read read",
    ],
)
@run_async
async def test_full_backlog_loses_only_its_oldest_messages(tmp_path, steps):
    observer = Observer()
    backlog = ["large", *COMPACTED, *BACKLOG[1:]]
    limits = {"queue_full": "drop_oldest", "maximum_queued_messages": len(backlog)}
    async with make_machine(tmp_path, observer, **limits) as machine:
        scene = Scene(machine, observer)
        await scene.fill("t/#", backlog)
        await scene.run(steps)
        received = await scene.resume()
        await assert_nothing_is_left(machine)
        kept = scene.check_drops(trimmed=scene.published[: -len(backlog)])
        assert received == ([] if scene.has_ended else kept)
        assert [name for name in received if kind_of(name) in scene.drop_reasons] == []


@every_order(
    "connect: read commit leave",
    "connect: read expire_messages delete",
    full=["connect: leave connect expire_messages delete read commit"],
)
@run_async
async def test_shared_backlog_of_a_member_that_leaves_reaches_the_other_once(tmp_path, steps):
    observer = Observer()
    async with make_machine(tmp_path, observer, shared_unacknowledged="move") as machine:
        scene = Scene(machine, observer)
        await scene.fill(SHARED_FILTER, BACKLOG)
        other = await Reader(machine, "other").connect(SHARED_FILTER, qos=1, keep_alive=0)
        await scene.run(steps)
        received = await scene.receive(other.peer, scene.is_accounted_for)
        await assert_nothing_is_left(machine)
        assert sorted(received) == sorted(scene.check_drops())

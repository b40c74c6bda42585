"""One cell of the table: a broker, a publisher, a consumer, and the oracle that judges them."""

import asyncio
import secrets
import shutil
import sqlite3
import time
from collections import Counter
from contextlib import AsyncExitStack, closing
from urllib.parse import urlsplit

import aiohttp

from broker import Broker
from tests.system.outages.hooks import ACCESS_EVENTS, DENIED, PAYLOAD_BYTES, Database
from tests.system.outages.links import Client, Link

BACKLOG = 24
TOKEN = "a-long-token-for-the-operator"
PATIENCE_SECONDS = 60
MEMORY_SLACK_BYTES = BACKLOG * PAYLOAD_BYTES // 2


def port_of(broker, index=0):
    return urlsplit(broker.addresses[index]).port


class Cell:
    """The payload of each message is its number. With *nats_url*, the publisher uses a second node."""

    def __init__(self, folder, row, events=(), nats_url=None):
        self.folder = folder
        self.row = row
        self.database = Database(events)
        self.settings = {
            "capacity.grace_time": 0.2,
            "capacity.sweep_interval": 0.05,
            "limits.outbound_receive_maximum": row.window,
            "queues.in_flight": 2,
            "streams.maximum_age": 86400,
        }
        self.cleanup = AsyncExitStack()
        self.gate = asyncio.Event()  # the consumer works while this is set
        self.job_seconds = lambda number: 0
        self.acknowledged = set()
        self.done = set()
        self.runs = Counter()
        self.may_be_lost = set()  # by a stated limit
        self.may_be_dead = {}  # with the reason
        self.forbidden = set()
        self.faults = []
        self.is_outage_unlisted = False
        self.broker = self.other_node = None
        self.is_killed = False
        self.links = []
        self._nats_url = nats_url
        self._prefix = secrets.token_hex(4)
        self._skipped_seconds = 0
        self._tasks = []
        self._program = None
        self._count = 0
        self._running = Counter()
        self._suspects = set()  # jobs that a kill has interrupted, and which may therefore have caused it

    # ---- setting up

    async def open(self):
        self.folder.mkdir()
        self.gate.set()
        self.cleanup.push_async_callback(self._close)
        self.front, self.web, self.back = [await self.add_link() for _ in range(3)]
        self.publisher = Client(self.back, "publisher", version=self.row.version)
        await self.row.prepare(self)
        if self._nats_url:
            self.other_node = self._build("other")
            await self.other_node.start()
        await self.start()
        self.spawn(self.publisher.run())
        self.consumer = self.spawn(self.row.consume(self))
        await self.wait_for(lambda: self.row.is_ready(self), "the consumer does not start")
        await self.publish(1)
        await self.wait_for(lambda: not self.missing(), "the first message does not arrive")
        if len(self.database.events) == 1 and self.database.events <= ACCESS_EVENTS:
            is_group = self.database.events == {"may_join_group"}
            topic_filter = "$share/others/$queue/jobs" if is_group else self.row.intruder_filter
            self.spawn(Client(self.front, DENIED, topic_filter, self._note_leak).run())

    async def _close(self):
        self.database.error = None
        for link in self.links:
            link.target = None
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        self.gate.set()
        for broker in filter(None, (self.broker, self.other_node)):
            await broker.stop()
        for link in self.links:
            link.close()

    async def add_link(self, gate=None):
        self.links.append(await Link(self.spawn, gate).open())
        return self.links[-1]

    def spawn(self, work):
        def note_end(task):
            if not task.cancelled() and task.exception():
                self.faults.append(f"{work.__qualname__} ended with {task.exception()!r}")

        self._tasks.append(asyncio.create_task(work))
        self._tasks[-1].add_done_callback(note_end)
        return self._tasks[-1]

    def _build(self, name):
        settings = {"listen": ["tcp://127.0.0.1:0", "ws://127.0.0.1:0"], "http.listen": "127.0.0.1:0"}
        settings["http.token"] = TOKEN
        clocks = {}
        if self._nats_url:
            cluster = {"engine": "nats", "servers": [self._nats_url], "prefix": f"c{self._prefix}"}
            cluster |= {"name": name, "log_bytes": "4MiB"}
            settings |= {f"cluster.{key}": value for key, value in cluster.items()}
        else:
            settings |= {"store.path": "broker.db", "store.fsync": "never"}
            clocks["clock"] = lambda: time.monotonic() + self._skipped_seconds
            clocks["wall"] = lambda: time.time() + self._skipped_seconds
        lines = [f"{key} = {value!r}\n" for key, value in (settings | self.settings).items()]
        file = self.folder / f"{name}.toml"
        file.write_text("".join(lines) + self.row.settings)
        return Broker(file, hooks=[*self.database.make_hooks(), *self.row.make_hooks(self)], **clocks)

    # ---- what a row and a column can do

    async def start(self):
        self.broker = self._build("main")
        self.row.define(self, self.broker)
        await self.broker.start()
        self.bytes_at_start = self.broker._core.budget.used
        self.front.target = port_of(self.broker)
        self.web.target = port_of(self.broker, 1)
        self.back.target = port_of(self.other_node or self.broker)
        self._program = self.spawn(self.row.run_program(self, self.broker))

    async def stop(self, *, kill=False):
        """A kill keeps the store as it is now, and lets nobody see what the stop does."""
        self.bytes_at_stop = self.broker._core.budget.used
        self.front.target = self.web.target = None
        if self.other_node is None:
            self.back.target = None
        store = self.folder / "broker.db"
        targets = {link: link.target for link in self.links}
        if kill:
            self.is_killed = True
            self._suspects.update(self.runs.keys() - self.done, +self._running)
            for link in self.links:
                link.target = None
                link.cut()
            with (
                closing(sqlite3.connect(store)) as live,
                closing(sqlite3.connect(self.folder / "copy")) as copy,
            ):
                live.backup(copy)
        await self.broker.stop()
        self._program.cancel()
        if kill:
            for file in self.folder.glob("broker.db*"):
                file.unlink()
            shutil.move(self.folder / "copy", store)
            self.is_killed = False
            for link, target in targets.items():
                link.target = target

    async def restart(self, *, kill=False):
        await self.stop(kill=kill)
        await self.start()
        if self.bytes_at_start > self.bytes_at_stop + MEMORY_SLACK_BYTES:
            self.faults.append(f"a restart needs {self.bytes_at_start} bytes, after {self.bytes_at_stop}")

    def next_numbers(self, count):
        return range(self._count + 1, self._count + 1 + count)

    async def publish(self, count):
        for number in self.next_numbers(count):
            self._count = number
            payload = (b"%d" % number).ljust(PAYLOAD_BYTES)
            retain = "store_retained" in self.database.events and self.row.has_own_topics and number % 2 == 0
            if await self.publisher.publish(self.row.topic.format(number), payload, retain):
                self.acknowledged.add(number)
            else:
                self.faults.append(f"message {number} was refused for good")

    async def build_backlog(self):
        self.gate.clear()
        self.row.pause(self)
        await self.publish(BACKLOG)

    async def work(self, *payloads, inside=None):
        """Work that runs *inside* a broker dies with it."""
        numbers = list(map(int, payloads))
        self.runs.update(numbers)
        self._running.update(numbers)
        try:
            await self.gate.wait()
            await asyncio.sleep(self.job_seconds(numbers[0]))
        finally:
            self._running.subtract(numbers)
        if inside is None or (inside is self.broker and not self.is_killed):
            self.done.update(numbers)

    async def _note_leak(self, payload):
        self.faults.append(f"the denied client got message {int(payload)}")

    async def let_pass(self, seconds):
        """Move the broker's clock in steps, so that clients can react. A cluster keeps its own time."""
        for _ in range(0, seconds, 5):
            self._skipped_seconds += 5
            await asyncio.sleep(0.05)

    async def wait_for(self, condition, fault):
        for _ in range(PATIENCE_SECONDS * 50):
            assert not self.faults, self.faults
            if condition():
                return
            await asyncio.sleep(0.02)
        raise AssertionError(fault)

    async def problems(self):
        texts = []
        for broker in filter(None, (self.broker, self.other_node)):
            url = f"{broker.http_address.rstrip('/')}/api/v1/status"
            async with aiohttp.request("GET", url, headers={"Authorization": f"Bearer {TOKEN}"}) as answer:
                texts += [each["text"] for each in (await answer.json())["problems"]]
        return texts

    # ---- the oracle

    def missing(self):
        self.row.poll(self)
        return self.acknowledged - self.done - self.may_be_lost - self.forbidden

    async def judge(self):
        """Without any help, the consumer must finish what was acknowledged, and then a new message."""
        self.gate.set()
        await self._settle("lost or stuck")
        await self.publish(1)
        await self._settle("the consumer has stopped")
        assert not self.done & self.forbidden, f"delivered unchecked: {sorted(self.done & self.forbidden)}"
        assert not self.is_outage_unlisted, "no problem named the hook"

    async def _settle(self, fault):
        for _ in range(PATIENCE_SECONDS * 10):
            dead = await self._dead_letters()
            unfair = {key: (why, self.runs[key]) for key, why in dead.items() if not self._is_fair(key, why)}
            assert not unfair, f"dead letters with their runs: {unfair}"
            assert not self.faults, self.faults
            missing = (self.missing() | (self.may_be_dead.keys() - self.done)) - dead.keys()
            if not missing:
                return
            self._skipped_seconds += 0.5
            await asyncio.sleep(0.1)
        raise AssertionError(f"{fault}: {sorted(missing)}")

    def _is_fair(self, number, reason):
        maximum = self.settings.get("queues.maximum_deliveries", 5)
        if reason == "maximum_deliveries":
            return self.runs[number] >= maximum or number in self._suspects
        return self.may_be_dead.get(number) == reason

    async def _dead_letters(self):
        queues = self.broker.queues
        names = [each.name[: -len(".dead")] for each in await queues.list() if each.name.endswith(".dead")]
        letters = [each for name in names for each in await queues.dead_letters(name)]
        return {int(each.message.payload): each.reason for each in letters if each.consumer != DENIED}

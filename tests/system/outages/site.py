"""A broker between a publisher and a consumer, operated through public interfaces only.

The table's `Cell` and the `Play` of `make compare` are both sites. `rows.py` has their consumers.
"""

import asyncio
import json
import shutil
import sqlite3
from abc import ABC, abstractmethod
from contextlib import AsyncExitStack, closing
from urllib.parse import urlsplit

from broker import Broker
from tests.system.outages.links import Client, Link

PATIENCE_SECONDS = 60


def port_of(broker, index=0):
    return urlsplit(broker.addresses[index]).port


class Site(ABC):
    """The payload of each message is its number, and then spaces.

    The consumer reaches the broker through the link `front`, and the publisher through `back`.
    """

    has_jumping_clock = False  # only the broker's, so clients need a long Keep Alive and quick retries
    retry_seconds = (1, 16)  # a client's first and longest pause before it connects again

    def __init__(self, folder, row):
        self.folder = folder
        self.row = row
        self.store = folder / "broker.db"
        self.settings = {"listen": ["tcp://127.0.0.1:0", "ws://127.0.0.1:0"]}
        self.cleanup = AsyncExitStack()
        self.gate = asyncio.Event()  # the consumer works while this is set
        self.faults = []
        self.broker = self.other_node = None
        self.is_killed = False
        self.links = []
        self._tasks = []
        self._program = None

    # ---- what a kind of site decides

    @abstractmethod
    def build(self, name):
        """Return a new broker, made by `make_broker`."""

    @abstractmethod
    async def work(self, *payloads, inside=None):
        """Do the consumer's work, or raise its error. Work that runs *inside* a broker dies with it."""

    @abstractmethod
    def record(self, numbers):
        """Note the messages that have reached a consumer that does not call `work`."""

    # ---- setting up

    async def open(self):
        self.folder.mkdir(exist_ok=True)
        self.gate.set()
        self.cleanup.push_async_callback(self._close)
        self.front, self.web, self.back = [await self.add_link() for _ in range(3)]
        self.publisher = self.make_publisher()
        await self.row.prepare(self)
        await self.start()
        self.spawn(self.publisher.run())
        self.consumer = self.spawn(self.row.consume(self))
        await self.wait_for(lambda: self.row.is_ready(self), "the consumer does not start")

    async def _close(self):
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

    def make_publisher(self):
        return self.make_client(self.back, "publisher", version=self.row.version)

    def make_client(self, *arguments, **options):
        return Client(*arguments, retry_seconds=self.retry_seconds, **options)

    def make_broker(self, name, settings, hooks=(), **options):
        lines = [f"{key} = {json.dumps(value)}\n" for key, value in (settings | self.settings).items()]
        file = self.folder / f"{name}.toml"
        file.write_text("".join(lines) + self.row.settings)
        return Broker(file, hooks=[*hooks, *self.row.make_hooks(self)], **options)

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

    # ---- starting, stopping and killing

    async def start(self):
        self.broker = self.build("main")
        self.row.define(self, self.broker)
        await self.broker.start()
        self.front.target = port_of(self.broker)
        self.web.target = port_of(self.broker, 1)
        self.back.target = port_of(self.other_node or self.broker)
        self._program = self.spawn(self.row.run_program(self, self.broker))

    async def stop(self, *, kill=False):
        """A kill keeps the store as it is now, and lets nobody see what the stop does."""
        self.front.target = self.web.target = None
        if self.other_node is None:
            self.back.target = None
        targets = {link: link.target for link in self.links}
        copies = self.folder / "killed"
        if kill:
            self.is_killed = True
            for link in self.links:
                link.target = None
                link.cut()
            copies.mkdir()
            self.copy_store(copies)
        await self.broker.stop()
        self._program.cancel()
        if kill:
            for file in self.store_files():
                file.unlink()
            for file in copies.iterdir():
                shutil.move(file, self.store.parent)
            copies.rmdir()
            self.is_killed = False
            for link, target in targets.items():
                link.target = target

    def store_files(self):
        return [file for file in self.store.parent.glob(f"{self.store.name}*") if file.is_file()]

    def copy_store(self, folder):
        with (
            closing(sqlite3.connect(self.store)) as live,
            closing(sqlite3.connect(folder / self.store.name)) as copy,
        ):
            live.backup(copy)

    async def restart(self, *, kill=False):
        await self.stop(kill=kill)
        await self.start()

    # ---- looking

    def is_alive(self, broker):
        """Return True unless *broker* has been killed or replaced. None stands for another process."""
        return broker is None or (broker is self.broker and not self.is_killed)

    async def wait_for(self, condition, fault):
        for _ in range(PATIENCE_SECONDS * 50):
            assert not self.faults, self.faults
            if condition():
                return
            await asyncio.sleep(0.02)
        raise AssertionError(fault)

    async def dead_letters(self):
        queues = self.broker.queues
        names = [each.name[: -len(".dead")] for each in await queues.list() if each.name.endswith(".dead")]
        return [each for name in names for each in await queues.dead_letters(name, limit=10_000)]

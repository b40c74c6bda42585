"""Runs the logs package on a real journal and store, without a broker."""

import asyncio
import contextlib
import shutil
import tempfile
import time
from pathlib import Path
from unittest import mock

from broker.errors import StoreError
from broker.packet.message import Message
from broker.queues.storage import LogPolicy, Logs, Reader
from broker.queues.storage.storage import LogStorage
from broker.runtime.store_time import StoreTime
from broker.store.base import parse_fsync_policy
from broker.store.budget import ByteBudget
from broker.store.journal import Journal
from broker.store.sqlite import SqliteStore
from tests.support.peer import Clock


class Host:
    def __init__(self, path, *, memory=1 << 30, fsync="never", fsync_for=(), **policy):
        self.path = path
        self.memory = memory
        self.fsync_policy = parse_fsync_policy(fsync, fsync_for)
        self.policy = policy
        self.wall = Clock(1_700_000_000.0)

    async def __aenter__(self):
        self.store = SqliteStore(str(self.path), self.fsync_policy.lowest) if self.path else None
        self.journal = Journal(self.store, self.fsync_policy, time.monotonic)
        self.budget = ByteBudget(self.memory)
        storage = LogStorage(self.journal, self.budget, StoreTime(self.wall, self.wall))
        self.logs = Logs(storage, maximum_clients=3)
        self.logs.set_policy("", LogPolicy(**self.policy))
        if self.store:
            self.journal.start(self.store.open(), self.wall)
            self.journal.ready = True
        await self.logs.start()
        return self

    async def __aexit__(self, *_):
        await self.logs.stop()
        await self.journal.stop()

    async def restart(self, kill=False):
        """Stop and start, which empties the tails. With *kill*, go on with a copy of the open files."""
        if not self.path:
            return
        if kill:
            folder = Path(tempfile.mkdtemp(dir=self.path.parent))
            files = [self.path, f"{self.path}-wal"]
            await self.journal.query(lambda _: [shutil.copy(file, folder) for file in files])
            self.path = folder / self.path.name
        await self.__aexit__()
        await self.__aenter__()

    def append(self, payload=b"x", names=("q",), **options):
        return self.logs.append(names, Message("t", payload, 1), **options)

    async def fill(self, count, name="q"):
        """Append *count* messages whose payloads are their offsets."""
        log = self.logs.open(name)
        for offset in range(log.newest + 1, log.newest + count + 1):
            last = self.append(b"%06d" % offset, [name])
        await last.wait()
        return log

    async def payloads(self, name="q"):
        log = self.logs.get(name)
        found = {}
        with contextlib.closing(Reader(log, log.oldest)) as reader:
            async with asyncio.timeout(20):
                while reader.position <= log.newest:
                    found |= {record.offset: record.message.payload for record in await reader.read(100)}
        return found

    def fill_disk(self):
        """Make every commit fail for lack of space, until `free_disk`."""
        self.store.write = mock.Mock(side_effect=StoreError("no room", full=True))

    def free_disk(self):
        del self.store.write

"""A handler gets an `offline` for each `online`, also if its queue refuses events for a while."""

import asyncio
import contextlib
import shutil

import pytest

from broker import Broker, Config
from broker.config.queues import Queues
from tests.support.durable import broken_disk, committed, failed, journal_of, recovered
from tests.support.peer import Peer, run_async, settle
from tests.support.waiting import until


class Site:
    """A broker with a store, and a handler that notes the events of each device."""

    def __init__(self, folder):
        self.path = folder / "store.db"
        self.states = {}
        self.reasons = {}
        self.may_handle = asyncio.Event()
        self.may_handle.set()

    async def start(self):
        self.broker = Broker(Config(queues=Queues(maximum_messages=3)), listen="memory:", store=self.path)

        @self.broker.on("$SYS/clients/{client_id}/{state}", name="presence")
        async def note(client_id: str, state: str, event: dict):
            await self.may_handle.wait()
            self.states.setdefault(client_id, []).append(state)
            self.reasons[client_id] = event.get("reason")

        await self.broker.start()

    async def __aenter__(self):
        await self.start()
        return self

    async def __aexit__(self, *_):
        self.may_handle.set()
        await self.broker.stop()

    async def connect(self, client_id):
        await Peer(self.broker).connect(client_id, keep_alive=0)

    async def disconnect(self, client_id):
        await self.broker.disconnect(client_id)
        await settle(self.broker, client_id)

    async def expect(self, client_id, *states):
        async with asyncio.timeout(20):
            while len(self.states.get(client_id, ())) < len(states):
                await self.broker.sweep()
                await asyncio.sleep(0.01)
        assert self.states[client_id] == list(states)


@contextlib.asynccontextmanager
async def full_queue(site):
    site.may_handle.clear()
    for number in range(3):
        await site.connect(f"filler-{number}")
    yield
    site.may_handle.set()


@contextlib.asynccontextmanager
async def disk_that_is_about_to_fail(site):
    await committed(site.broker)
    with broken_disk(site.broker):
        yield
        await failed(site.broker)
    await recovered(site.broker)


@contextlib.asynccontextmanager
async def full_disk(site):
    async with disk_that_is_about_to_fail(site):
        await site.connect("filler")
        await failed(site.broker)
        yield


@pytest.mark.parametrize("shortage", [full_queue, full_disk, disk_that_is_about_to_fail])
@pytest.mark.parametrize("returns", ["never", "meanwhile", "afterwards"])
@pytest.mark.parametrize("restarts", [False, True])
@run_async
async def test_device_that_leaves_during_a_shortage_gets_its_offline(shortage, returns, restarts, tmp_path):
    async with Site(tmp_path) as site:
        await site.connect("pump")
        await site.expect("pump", "online")
        live = site.broker.subscribe("$SYS/clients/pump/offline")
        async with shortage(site):
            await site.disconnect("pump")
            reason = (await asyncio.wait_for(anext(live), 20)).json()["reason"]
            if returns == "meanwhile":
                await site.connect("pump")
        if returns == "meanwhile":
            await site.expect("pump", "online", "offline", "online")
        if restarts:
            await site.broker.stop()
            await site.start()
        if returns == "afterwards":
            await site.connect("pump")
            await site.expect("pump", "online", "offline", "online")
        if returns == "never":
            await site.expect("pump", "online", "offline")
            assert site.reasons["pump"] == reason
            assert not live.waiting_count, "a live subscriber gets the event once"
        else:
            await site.disconnect("pump")
            await site.expect("pump", "online", "offline", "online", "offline")


@run_async
async def test_connections_that_begin_and_end_during_a_shortage_are_left_out(tmp_path):
    async with Site(tmp_path) as site:
        await site.connect("pump")
        await site.expect("pump", "online")
        async with full_queue(site):
            for _ in range(20):
                await site.disconnect("pump")
                await site.connect("pump")
            assert site.broker.stats.dropped == {"refused": 38}
        await site.expect("pump", "online", "offline", "online")


@run_async
async def test_waiting_events_survive_a_crash(tmp_path):
    async with Site(tmp_path) as site:
        await site.connect("pump")
        await site.expect("pump", "online")
        async with full_queue(site):
            await site.connect("pump")
            await site.connect("late")
            await committed(site.broker)
            await until(lambda: not journal_of(site.broker)._busy)
            crashed = Site(tmp_path / "copy")
            crashed.path.parent.mkdir()
            for suffix in ("", "-wal"):
                shutil.copy(f"{site.path}{suffix}", crashed.path.parent)
    async with crashed:
        await crashed.expect("pump", "offline")
        assert "unexpectedly" not in crashed.reasons["pump"]
        await crashed.connect("late")
        await crashed.expect("late", "online")

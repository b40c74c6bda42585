"""A fleet shares the store's commits and the message log's syncs, and a client in a hurry does not wait.

The fleet's delay is an hour here, so a packet that waits for it fails the test.
"""

import asyncio
import contextlib
import random

import pytest

from broker import MessageLog
from broker.packet.packets import Puback, Publish, Pubrec, Will
from broker.store import pacing
from tests.mqtt.fastlane.by_hand import by_hand
from tests.support.durable import Machine
from tests.support.peer import Peer, memory_broker, run_async


async def connected(broker, client_id):
    peer = Peer(broker)
    await peer.connect(client_id)
    return peer


class Site:
    """A broker with a fleet. Its messages need the store or else the message log."""

    def __init__(self, broker, retain):
        self.broker = broker
        self.retain = retain
        self.devices = []

    def send(self, peer, qos=1):
        peer.send(Publish("state", b"x", qos, retain=self.retain, packet_id=1))

    async def expect_to_wait(self, peer):
        self.send(peer)
        await asyncio.sleep(0.05)
        await peer.expect_nothing()

    async def hurry(self):
        """End the delay, as a script that connects for each message does."""
        script = await connected(self.broker, "script")
        self.send(script)
        await script.expect(Puback)


@pytest.fixture(params=["store", "message log"])
def fleet(request, tmp_path, monkeypatch):
    @contextlib.asynccontextmanager
    async def start(size=pacing.MIN_FLEET_CLIENTS):
        monkeypatch.setattr(pacing, "SAMPLE_SECONDS", 3600)
        monkeypatch.setattr(pacing, "MIN_TRIAL_CREDIT", 0.0)
        async with contextlib.AsyncExitStack() as stack:
            if request.param == "store":
                broker = (await stack.enter_async_context(Machine(tmp_path, by_hand()))).broker
            else:
                log = MessageLog(tmp_path / "log", fsync_interval=3600)
                broker = await stack.enter_async_context(memory_broker(by_hand(), hooks=[log]))
            site = Site(broker, retain=request.param == "store")
            await broker.publish("state", b"begins the first sample", qos=1, retain=True)
            site.devices = [await connected(broker, f"device-{number}") for number in range(size)]
            for device in site.devices:
                site.send(device)
                await device.expect(Puback)
            monkeypatch.setattr(pacing, "FLEET_DELAY_SECONDS", 3600)
            monkeypatch.setattr(pacing, "HURRIED_FLEET_DELAY_SECONDS", 0.001)
            yield site

    return start


@run_async
async def test_too_few_devices_do_not_wait(fleet):
    async with fleet(pacing.MIN_FLEET_CLIENTS - 1) as site:
        site.send(site.devices[0])
        await site.devices[0].expect(Puback)


@run_async
async def test_a_fleet_waits_until_a_script_connects_and_publishes(fleet):
    async with fleet() as site:
        for device in site.devices[:3]:
            await site.expect_to_wait(device)
        await site.hurry()
        for device in site.devices[:3]:
            await device.expect(Puback)
        await site.expect_to_wait(site.devices[3])
        await site.hurry()


@run_async
async def test_a_script_whose_connack_needs_a_commit_does_not_wait(fleet):
    async with fleet() as site:
        script = Peer(site.broker)
        await script.connect("script", will=Will("status", b"gone", 1))
        site.send(script)
        await script.expect(Puback)


@run_async
async def test_a_fleet_is_acknowledged_after_its_delay(fleet, monkeypatch):
    async with fleet() as site:
        monkeypatch.setattr(pacing, "FLEET_DELAY_SECONDS", 0.02)
        for device in site.devices[:10]:
            site.send(device)
            await asyncio.sleep(0.007)
        for device in site.devices[:10]:
            await device.expect(Puback)


@run_async
async def test_a_delay_that_was_ended_early_does_not_shorten_the_next(fleet, monkeypatch):
    async with fleet() as site:
        monkeypatch.setattr(pacing, "FLEET_DELAY_SECONDS", 0.2)
        site.send(site.devices[0])
        await site.hurry()
        monkeypatch.setattr(pacing, "FLEET_DELAY_SECONDS", 3600)
        site.send(site.devices[1])
        await asyncio.sleep(0.3)
        await site.devices[1].expect_nothing()
        await site.hurry()


@run_async
async def test_a_client_that_waits_for_each_puback_is_delayed_only_twice(fleet):
    async with fleet() as site:
        client = site.devices[0]
        for _ in range(2):
            await site.expect_to_wait(client)
            await site.hurry()
            await client.expect(Puback)
        for device in site.devices[1:20]:
            site.send(client)
            site.send(device)  # must not put off the sync that has been asked for
            await client.expect(Puback)
        await site.hurry()


@run_async
async def test_qos_2_does_not_wait_long(fleet):
    async with fleet() as site:
        site.send(site.devices[0], qos=2)
        await site.devices[0].expect(Pubrec)


@run_async
async def test_a_command_behind_a_puback_does_not_wait_long(fleet):
    async with fleet() as site:
        device, sender = site.devices[:2]
        await device.subscribe("command", qos=1)
        await sender.expect_nothing()
        await site.expect_to_wait(device)
        sender.send(Publish("command", b"open", 1, packet_id=1))
        assert {type(await device.recv()) for _ in range(2)} == {Puback, Publish}


def simulate(devices, rate, is_regular):
    """Return the commits a second that *devices* cause with *rate* messages a second together."""
    rng = random.Random(1)
    fleet = pacing.Fleet()
    now = 0.0
    close_at = None
    commits = 0
    for number in range(10 * rate):
        now += 1 / rate if is_regular else rng.expovariate(rate)
        if close_at is not None and close_at <= now:
            fleet.batch_closed(close_at)
            close_at = None
            commits += 1
        fleet.count_wait(number % devices if is_regular else rng.randrange(devices))
        delay = pacing.FLEET_DELAY_SECONDS if fleet.may_wait else 0.001
        close_at = min(close_at or now + delay, now + delay)
    return commits / 10


@pytest.mark.parametrize("is_regular", [True, False])
@pytest.mark.parametrize(
    ("devices", "rate", "most_commits"),
    [(200, 300, 60), (2000, 3000, 70), (300, 3000, 200), (100, 4000, 450)],
)
def test_commits_of_a_fleet(devices, rate, is_regular, most_commits):
    assert simulate(devices, rate, is_regular) <= most_commits


def simulate_turns(connections, fleet_rate, reaction_seconds):
    """Return the rate of a program that awaits each message, and takes its *connections* in turn."""
    fleet = pacing.Fleet()
    now = next_device_at = next_turn_at = 0.0
    devices = turns = 0
    while now < 10:
        opened_at = max(now, min(next_turn_at, next_device_at if fleet_rate else next_turn_at))
        close_at = opened_at + pacing.FLEET_DELAY_SECONDS * fleet.may_wait
        if has_turn := next_turn_at <= close_at:
            fleet.count_wait(-1 - turns % connections)
            close_at = close_at if fleet.may_wait else max(opened_at, next_turn_at)
        while fleet_rate and next_device_at <= close_at:
            fleet.count_wait(devices % 200)
            devices += 1
            next_device_at += 1 / fleet_rate
        fleet.batch_closed(close_at)
        now = close_at + 0.001
        if has_turn:
            turns += 1
            next_turn_at = now + reaction_seconds
    return turns / 10


@pytest.mark.parametrize("connections", [1, 3, 10, 60])
@pytest.mark.parametrize(
    ("fleet_rate", "reaction_seconds"),
    [(0, 0), (0, 0.008), (100, 0.005), (300, 0), (300, 0.002), (900, 0.001)],
)
def test_a_program_that_takes_its_connections_in_turn_keeps_its_rate(
    connections, fleet_rate, reaction_seconds
):
    assert simulate_turns(connections, fleet_rate, reaction_seconds) > 0.85 / (0.001 + reaction_seconds)


def test_a_pause_does_not_make_the_next_burst_look_faster():
    """Subscribers that keep up make the batches short, so a pause would outweigh them."""
    fleet = pacing.Fleet()
    now = 0.0
    delayed = []
    for batch in range(800):
        now += 0.003 if batch % 80 else 1
        for device in range(9 * batch, 9 * batch + 9):
            fleet.count_wait(device)
        fleet.batch_closed(now)
        delayed.append(fleet.may_wait)
    assert delayed.count(False) < 20

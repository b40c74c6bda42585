"""On a full volume, a connected bridge takes the program's burst, and still has room for devices."""

import pytest

from tests.bridge.conftest import topic
from tests.bridge.support import TEN, hurry, publish_all
from tests.bridge.support import frequent_ticks as frequent_ticks
from tests.support.durable import journal_of
from tests.support.fake_volume import FakeVolume
from tests.support.waiting import wait_until


@pytest.fixture
def link(site, tmp_path, monkeypatch):
    """The remote broker acknowledges no further message until its `judge` is replaced."""
    volume = FakeVolume(monkeypatch)
    remote = site.scripted(lambda packet: 0 if packet.topic_name == "first" else "ignore")
    edge = site.bridged(remote.port, topic("#"), store=tmp_path / "edge.db")
    edge.publish("first", "x")
    wait_until(lambda: remote.accepted)
    volume.free_bytes = 0
    wait_until(lambda: journal_of(edge.broker).disk.is_full)
    return edge, remote


def publish_burst(edge, payloads):
    async def publish():
        for payload in payloads:
            await edge.broker.publish("state", payload)

    edge.run(publish())


@pytest.mark.parametrize(("count", "size"), [(2000, 50), (30, 10_000)])
def test_burst_without_qos_arrives(link, count, size):
    edge, remote = link
    burst = [b"%*d" % (size, number) for number in range(count)]
    publish_burst(edge, burst)
    assert not edge.broker.stats.drops
    remote.judge = lambda packet: 0
    hurry(edge, lambda: set(burst) <= set(remote.accepted))


@pytest.mark.parametrize(("count", "size"), [(20_000, 50), (300, 10_000)])
def test_longer_burst_leaves_room_for_devices(link, count, size):
    edge, remote = link
    publish_burst(edge, [bytes(size)] * count)
    publish_all(edge, "alarm", TEN, 1)
    assert journal_of(edge.broker).failures == 0
    remote.judge = lambda packet: 0
    hurry(edge, lambda: set(TEN) <= set(remote.accepted))

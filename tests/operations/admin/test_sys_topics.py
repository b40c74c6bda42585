"""The values of the `$SYS` topics that come from mosquitto."""

import math

import pytest

from broker.packet.packets import Publish
from tests.operations.mosquitto.support import Wire


def value(site, name):
    with Wire(site.port()) as client:
        client.subscribe(f"$SYS/broker/{name}", 0)
        return client.read().payload.decode()


def test_counts(site):
    site.connect("away", "jobs", "$share/g/other", offline=True)
    site.connect("slow", "jobs")
    site.publish_all(["jobs"] * 3, qos=1)
    site.publish_all(["state"], retain=True)
    site.advance(20)
    expected = {"messages/stored": "7", "messages/inflight": "3", "shared_subscriptions/count": "1"}
    assert {name: value(site, name) for name in expected} == expected
    site.advance(3600)
    site.run(site.broker.sweep())
    assert (value(site, "clients/expired"), value(site, "shared_subscriptions/count")) == ("1", "0")
    assert value(site, "clients/maximum") == "3"
    assert value(site, "uptime").isdecimal()


def test_load_is_a_moving_average_per_minute(start):
    site = start("capacity.sweep_interval=0")
    with Wire(site.port()) as client:
        client.send(*[Publish("t", b"")] * 600)
        client.ping()
    site.advance(300)
    for minutes in (5, 15):
        expected = 120 * (1 - math.exp(-5 / minutes))
        assert float(value(site, f"load/publish/received/{minutes}min")) == pytest.approx(expected, rel=0.1)

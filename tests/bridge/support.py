"""Publishes to a bridge, advances its time and records its drops."""

import pytest

from broker import HookBase
from tests.support.waiting import wait_until


class Drops(HookBase):
    def __init__(self):
        self.reasons = []

    def on_dropped(self, client_id, message, reason):
        self.reasons.append(reason)


TEN = [b"%d" % number for number in range(10)]


@pytest.fixture(autouse=True)
def frequent_ticks(monkeypatch):
    monkeypatch.setattr("broker.bridge.link.TICK_SECONDS", 0.005)
    monkeypatch.setattr("broker.bridge.link.QUICK_RETRY_SECONDS", 0.005)


def hurry(edge, condition, step=1):
    """Wait while the broker's clock runs fast."""

    def advance():
        edge.clock.ahead += step
        return condition()

    wait_until(advance)


def let_pass(edge, seconds, step=2):
    end = edge.clock.ahead + seconds
    hurry(edge, lambda: edge.clock.ahead >= end, step)


def publish_all(edge, topic_name, payloads, qos=1):
    for payload in payloads:
        edge.publish(topic_name, payload, qos=qos)

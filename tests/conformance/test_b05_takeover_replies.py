"""B05: the replies that a connection is still owed when another takes over."""

import asyncio

import pytest

from broker.config import Config, Store
from broker.hook.base import Hold, HookBase
from tests.conformance import wire
from tests.conformance.hooks import Gate
from tests.support.waiting import wait_until

ACKS = [(1, "PUBACK"), (2, "PUBREC")]


class Holding(HookBase):
    """Delays the acknowledgement of a message to "held"."""

    future = None

    def on_taken(self, client, message, dup, origin):
        if message.topic_name != "held":
            return None
        self.future = asyncio.get_running_loop().create_future()
        return Hold(acknowledgement=self.future)

    async def release(self):
        self.future.set_result(None)


@pytest.fixture
def patient(monkeypatch):
    """A busy machine can need longer for a step of the test than a takeover waits."""
    monkeypatch.setattr("broker.mqtt.last_replies.TAKEOVER_SECONDS", 60.0)


def begin_takeover(server):
    new = server.client()
    received = server.broker.stats.messages_received
    new.send(wire.connect("c"))
    wait_until(lambda: server.broker.stats.messages_received > received, "the second CONNECT")
    return new


def publish_held(client, hook, qos=1):
    client.send(wire.publish("held", b"x", qos=qos, packet_id=5))
    wait_until(lambda: hook.future is not None, "the hold")


@pytest.mark.parametrize(("qos", "ack"), ACKS)
def test_b05__replies_that_wait_for_the_store_are_sent(serve, tmp_path, patient, qos, ack):
    gate = Gate()
    server = serve(Config(store=Store(path=str(tmp_path / "broker.db"))), [gate])
    old = server.connect("c", session_expiry_interval=60)
    stored = wire.publish("kept", b"x", qos=qos, retain=True, packet_id=5)
    server.hold(gate, old, wire.publish("gate") + wire.subscribe(9, "other") + stored)
    new = begin_takeover(server)
    server.run(gate.open())
    old.expect("SUBACK", packet_id=9)
    old.expect(ack, packet_id=5)
    old.expect_close(0x8E)
    new.expect("CONNACK", reason_code=0)


@pytest.mark.parametrize(("qos", "ack"), ACKS)
def test_b05__a_reply_that_waits_for_a_hook_is_sent(serve, patient, qos, ack):
    hook = Holding()
    server = serve(hooks=[hook])
    old = server.connect("c")
    publish_held(old, hook, qos)
    new = begin_takeover(server)
    server.run(hook.release())
    old.expect(ack, packet_id=5)
    old.expect_close(0x8E)
    new.expect("CONNACK", reason_code=0)


def test_b05__a_reply_that_never_comes_does_not_prevent_the_takeover(serve):
    hook = Holding()
    server = serve(hooks=[hook])
    old = server.connect("c")
    publish_held(old, hook)
    server.connect("c")
    old.expect_close(0x8E)


def test_b05__a_refused_takeover_loses_no_input(serve, patient):
    hook = Holding()
    server = serve(hooks=[hook], maximum_takeovers=1)
    watcher = server.watch("later")
    server.connect("c")
    old = server.connect("c")
    publish_held(old, hook)
    new = begin_takeover(server)
    old.send(wire.publish("later", b"y", qos=1, packet_id=6))
    server.run(hook.release())
    new.expect_close(0x9F)
    old.expect("PUBACK", packet_id=5)
    old.expect("PUBACK", packet_id=6)
    watcher.expect_messages(b"y")


def test_b05__a_connection_that_is_closed_meanwhile_ends_the_wait(serve, patient):
    hook = Holding()
    server = serve(hooks=[hook])
    old = server.connect("c")
    publish_held(old, hook)
    new = begin_takeover(server)
    server.run(server.broker.disconnect("c"))
    old.expect_close(0x98)
    new.expect("CONNACK", reason_code=0)
    new.expect_nothing()

"""Who may use a ClientID, and how a refused connection is explained."""

import logging

import pytest

from broker import AuthStep, Capacity, Config, Limits, Protocol
from broker.mqtt.server import MAX_OVERFLOW_CONNECTIONS
from broker.packet.enums import Version
from broker.packet.packets import Connect, Will
from tests.support.made import hook
from tests.support.peer import Peer, memory_broker, run_async, settle
from tests.support.wire import turns


@pytest.mark.parametrize("connected", [True, False])
@pytest.mark.parametrize("clean_start", [True, False])
@pytest.mark.parametrize(
    ("handlers", "code"),
    [({}, 0), ({"on_connect": lambda *_: True}, 5), ({"on_auth": lambda *_: AuthStep(done=True)}, 5)],
)
@run_async
async def test_only_verified_user_names_protect_a_session(connected, clean_start, handlers, code):
    async with memory_broker(hooks=[hook(**handlers)] if handlers else []) as broker:
        first = Peer(broker, Version.MQTT_3_1_1)
        await first.connect("c", clean_start=False)
        if not connected:
            first.drop()
            await settle(broker, "c")
        second = Peer(broker, Version.MQTT_3_1_1)
        assert (await second.connect("c", user_name="ann", clean_start=clean_start)).reason_code == code


@pytest.mark.parametrize(
    ("section", "name", "value"),
    [
        (Protocol, "anonymous", "never"),
        (Protocol, "mqtt_5", False),
        (Limits, "maximum_client_id_bytes", 23),
        (Limits, "maximum_qos", 0),
        (Limits, "retain_available", False),
        (Capacity, "maximum_connections", 1),
        (Capacity, "maximum_connections_per_user", 1),
        (Capacity, "maximum_sessions", 1),
    ],
)
@run_async
async def test_refusal_names_the_setting(section, name, value, caplog):
    caplog.set_level(logging.INFO)
    key = section.__name__.lower()
    async with memory_broker(Config(**{key: section(**{name: value})})) as broker:
        for letter in "ab":
            peer = Peer(broker)
            peer.send(Connect(letter * 30, user_name="ann", will=Will("w", b"x", 1, True)))
            await turns(20)
    assert f"({key}.{name} = " in caplog.text


@run_async
async def test_connections_closed_unread_are_logged_once(caplog):
    async with memory_broker(Config(capacity=Capacity(maximum_connections=1))) as broker:
        peers = [Peer(broker) for _ in range(MAX_OVERFLOW_CONNECTIONS + 30)]
        await peers[-1].gone()
        assert caplog.text.count("too many connections (capacity.maximum_connections = 1)") == 1

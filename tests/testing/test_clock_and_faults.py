"""The clock and the faults, as paho-mqtt sees them."""

from datetime import timedelta

import paho.mqtt.client as paho
import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from broker import BrokerError, ReasonCode
from broker.testing import MqttBroker


def persistent(seconds=1000):
    properties = Properties(PacketTypes.CONNECT)
    properties.SessionExpiryInterval = seconds
    return {"clean_start": False, "properties": properties}


def retained(kit, client):
    client.subscribe("kept/#")
    kit.wait_for_subscription("kept/#")
    kit.publish("kept/end", "end")
    kit.wait_until(lambda: b"end" in client.received)
    return client.received[:-1]


def test_one_advance_runs_the_keep_alive_and_then_the_will_delay(kit, connect):
    delay = Properties(PacketTypes.WILLMESSAGE)
    delay.WillDelayInterval = 30
    connect(keepalive=60, will={"topic": "gone", "properties": delay}, **persistent())
    kit.clock.advance(119)
    assert kit.wait_for_disconnection(within=0).reason == ReasonCode.KEEP_ALIVE_TIMEOUT
    assert kit.messages == []
    kit.clock.advance(timedelta(seconds=1))
    assert kit.expect("gone", client_id="app", within=0).will
    assert kit.clock.elapsed == 120


@pytest.mark.parametrize(("seconds", "resumed"), [(999, True), (1000, False)])
def test_session_expiry(kit, connect, seconds, resumed):
    connect(**persistent())
    kit.drop_connection()
    kit.clock.advance(seconds)
    assert connect(**persistent()).resumed == resumed


def test_messages_expire_while_clients_stay_connected(kit, connect):
    client = connect()
    for seconds in (3599, 3601):
        kit.publish(
            f"kept/{seconds}", str(seconds), retain=True, properties={"message_expiry_interval": seconds}
        )
    kit.clock.advance(3600, keep_connected=True)
    assert retained(kit, client) == [b"3601"]


@pytest.mark.parametrize("kit", [{"real_time": True}], indirect=True)
def test_real_time_clock_runs_by_itself(kit, connect):
    connect(keepalive=60)
    kit.clock.advance(89.9)
    assert kit.wait_for_disconnection().reason == ReasonCode.KEEP_ALIVE_TIMEOUT


@pytest.mark.parametrize("reason", [None, ReasonCode.SERVER_BUSY])
def test_drop_one_connection(kit, connect, reason):
    client = connect(will={"topic": "gone"})
    connect("other")
    kit.drop_connection("app", reason=reason)
    kit.expect("gone", within=0)
    assert kit.wait_until(lambda: client.endings)[0].is_disconnect_packet_from_server == bool(reason)
    assert list(kit.broker.clients) == ["other"]


@pytest.mark.parametrize("protocol", [paho.MQTTv311, paho.MQTTv5])
def test_refusals_nest_and_end(kit, connect, protocol):
    with kit.refuse_connections("app", reason=ReasonCode.NOT_AUTHORIZED):
        with kit.refuse_connections():
            assert connect("other", protocol=protocol).reason == "Server unavailable"
        assert connect("other", protocol=protocol).reason == "Success"
        assert connect(protocol=protocol).reason == "Not authorized"
    assert kit.wait_for_refusal("app").reason == ReasonCode.NOT_AUTHORIZED
    assert connect(protocol=protocol).reason == "Success"


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("protocol", [paho.MQTTv311, paho.MQTTv5])
def test_withheld_acknowledgements_arrive_afterwards(kit, connect, protocol, qos):
    client = connect(protocol=protocol)
    with kit.withhold_acknowledgements("app"):
        sent = client.publish("a", qos=qos)
        kit.expect("a")
        kit.wait_until(connect("other").publish("b", qos=qos).is_published)
        assert retained(kit, client) == []  # a round trip that an acknowledgement would have preceded
        assert not sent.is_published()
    kit.wait_until(sent.is_published)


@pytest.mark.parametrize(("keep_state", "has_store"), [(True, False), (False, False), (True, True)])
def test_restart_on_the_same_port(connect, tmp_path, keep_state, has_store):
    with MqttBroker({"store.path": tmp_path / "broker.db"} if has_store else None, timeout=20) as kit:
        addresses = kit.broker.addresses
        client = connect(broker=kit, **persistent())
        kit.publish("kept/a", "a", retain=True)
        kit.refuse_connections("banned")
        kit.withhold_acknowledgements()
        sent = client.publish("before", qos=2)
        kit.wait_until(lambda: kit.messages)
        kit.restart(keep_state=keep_state)
        kit.wait_until(lambda: client.endings)
        assert not sent.is_published()
        assert kit.broker.addresses == addresses
        assert connect(broker=kit, **persistent()).resumed == keep_state
        assert retained(kit, connect("reader", broker=kit)) == ([b"a"] if keep_state else [])
        assert connect("banned", broker=kit).reason.is_failure
        kit.expect("before")


def test_offline_closes_the_port(kit, connect):
    connect(**persistent())
    connect("brief", **persistent(10))
    with kit.offline():
        with pytest.raises(ConnectionRefusedError):
            connect()
        with pytest.raises(BrokerError, match="offline"):
            kit.publish("a")
        kit.clock.advance(10)
    assert connect(**persistent()).resumed
    assert not connect("brief", **persistent()).resumed

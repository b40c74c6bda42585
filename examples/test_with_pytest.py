"""Test an MQTT application against a real broker. Installing pybroker provides the `mqtt_broker` fixture.

pytest examples/test_with_pytest.py
"""

import paho.mqtt.client as paho
import pytest


@pytest.fixture(autouse=True)
def lamp(mqtt_broker):
    """The application under test: a lamp that confirms each command."""
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, "lamp")
    client.will_set("lamp/state", "offline")
    client.reconnect_delay_set(0.05, 0.05)
    client.on_connect = lambda *_: client.subscribe("lamp/set")
    client.on_message = lambda _, __, message: client.publish("lamp/state", message.payload)
    client.connect(mqtt_broker.host, mqtt_broker.port, keepalive=60)
    client.loop_start()
    mqtt_broker.wait_for_subscription("lamp/set")
    yield
    client.disconnect()
    client.loop_stop()


def test_lamp_confirms_a_command(mqtt_broker):
    mqtt_broker.publish("lamp/set", "on")
    mqtt_broker.expect("lamp/state", payload="on")


def test_lamp_subscribes_again_after_a_restart(mqtt_broker):
    mqtt_broker.restart()
    mqtt_broker.wait_for_subscription("lamp/set")
    mqtt_broker.publish("lamp/set", "off")
    mqtt_broker.expect("lamp/state", payload="off")


def test_silent_lamp_is_reported_offline(mqtt_broker):
    mqtt_broker.clock.advance(90)  # 1.5 times the keep-alive interval
    mqtt_broker.expect("lamp/state", payload="offline")

"""Run with: pip install pytest paho-mqtt && pytest"""

import app
import devices
import pytest
from paho.mqtt import publish

pytestmark = pytest.mark.mqtt_broker(app=app.broker, timeout=30)


@pytest.fixture(autouse=True)
def database(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    devices.create_tables()
    devices.add_device("acme", "pump-7", "secret")


def test_device_writes_only_its_own_readings(mqtt_broker):
    payload = '{"number": 1, "value": 21.5}'
    messages = [(f"{tenant}/pump-7/reading", payload, 0, False) for tenant in ("other", "acme")]
    publish.multiple(messages, port=mqtt_broker.port, auth={"username": "pump-7", "password": "secret"})
    assert mqtt_broker.wait_until(lambda: app.list_readings("acme")) == [("pump-7", 1, 21.5)]
    assert app.list_readings("other") == []


def test_device_can_count_from_one_again(mqtt_broker):
    for value in (21.5, 22.5):
        mqtt_broker.publish("acme/pump-7/reading", json={"number": 1, "value": value})
    mqtt_broker.wait_for_handlers()
    assert app.list_readings("acme") == [("pump-7", 1, 22.5), ("pump-7", 1, 21.5)]

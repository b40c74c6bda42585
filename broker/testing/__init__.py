"""A real MQTT broker for your tests, with expectations, a controllable clock and faults on demand.

With pytest, request the `mqtt_broker` fixture. Elsewhere, use `MqttBroker` as a context manager.
"""

from broker.testing.api import Clock, MqttBroker
from broker.testing.faults import Fault
from broker.testing.history import ConnectionEvent, RecordedMessage

__all__ = ["Clock", "ConnectionEvent", "Fault", "MqttBroker", "RecordedMessage"]

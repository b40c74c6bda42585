"""A running MqttBroker, and paho-mqtt clients for it."""

import queue

import paho.mqtt.client as paho
import pytest

from broker.testing import MqttBroker

TIMEOUT_SECONDS = 20


@pytest.fixture
def kit(request):
    with MqttBroker(timeout=TIMEOUT_SECONDS, **getattr(request, "param", {})) as running:
        yield running


@pytest.fixture
def connect(kit):
    """Return a function that connects a client and waits for its CONNACK. The client does not reconnect."""
    clients = []

    def connect(client_id="app", *, protocol=paho.MQTTv5, will=None, broker=kit, **options):
        version = paho.CallbackAPIVersion.VERSION2
        client = paho.Client(version, client_id, protocol=protocol, reconnect_on_failure=False)
        connacks = queue.Queue()
        client.received = []
        client.endings = []
        client.on_connect = lambda _, __, flags, reason, ___: connacks.put((flags.session_present, reason))
        client.on_message = lambda _, __, message: client.received.append(message.payload)
        client.on_disconnect = lambda _, __, flags, *___: client.endings.append(flags)
        if will:
            client.will_set(**will)
        client.connect(broker.host, broker.port, **options)
        client.loop_start()
        clients.append(client)
        client.resumed, client.reason = connacks.get(timeout=TIMEOUT_SECONDS)
        return client

    yield connect
    for client in clients:
        client.disconnect()
        client.loop_stop()

"""A small asyncio MQTT 3.1.1 and 5 client connection, for bridges and queue workers.

    connection = await connect("tcp://localhost", Connect("worker", keep_alive=30))
    try:
        await connection.subscribe([SubscribeRequest("jobs", 1)])
        while True:
            for packet in await connection.receive():
                connection.acknowledge(packet)
    finally:
        await connection.close()

An `OutgoingConnection` lasts as long as its socket. The caller reconnects, and keeps any session state.
The rules of the protocol are in `protocol.ClientProtocol`, which does no I/O and so serves blocking code too.
"""

from broker.outgoing.mqtt.connection import OutgoingConnection
from broker.outgoing.mqtt.decoder import InvalidPublish
from broker.outgoing.mqtt.errors import ConnectionEnded, ConnectRefused, describe_reason
from broker.outgoing.mqtt.opening import connect
from broker.outgoing.mqtt.protocol import ServerLimits
from broker.outgoing.tls import tls_context

__all__ = [
    "ConnectRefused",
    "ConnectionEnded",
    "InvalidPublish",
    "OutgoingConnection",
    "ServerLimits",
    "connect",
    "describe_reason",
    "tls_context",
]

"""A front end built on the core alone follows the same rules as MQTT."""

import asyncio
from urllib.parse import urlsplit

import pytest

from broker import Broker, Capacity, Config, Message
from broker.core.service import Service
from broker.errors import MqttError, QuotaExceeded
from broker.packet.packets import Connect, SubscribeRequest
from broker.topic.subscription import Subscription
from broker.transport.base import Peer as Address
from broker.transport.http11 import response
from tests.support.made import hook
from tests.support.peer import Peer, memory_broker, run_async


class Echo(Service):
    """Subscribes to the topic in a request's header, publishes there, and replies with what it receives."""

    client_id = "echo"

    def __init__(self, core):
        self.core = core

    def http_routes(self):
        return {"/echo": self.handle}

    def deliver(self, message, subscription):
        self.reply = message.payload

    async def handle(self, request, connection, rest):
        self.reply = b"nothing"
        try:
            await self.echo(connection, *request.tokens("user"), *request.tokens("topic"))
        except MqttError as refusal:
            self.reply = str(refusal).encode()
        connection.write(response(200, body=self.reply))
        connection.close()

    async def echo(self, connection, user, topic):
        core = self.core
        connect = Connect(self.client_id, user_name=user)
        client = await core.access.connect(
            connection.peer, connect, lambda _: connection.close(), protocol="echo"
        )
        try:
            request = await core.subscriptions.authorize(client, SubscribeRequest(topic))
            core.subscriptions.add(self, Subscription(request.topic_filter))
            await core.publishing.publish(client, Message(topic, b"hello", 1, client_id=client.client_id))
        finally:
            core.subscriptions.remove(self, topic)
            await core.access.disconnect(client)


@pytest.mark.parametrize(
    ("user", "topic", "reply", "drops"),
    [
        ("ada", "open", b"HELLO", {}),
        ("eve", "open", b"on_connect returned False", {}),
        ("ada", "no-subscribe", b"on_subscribe returned False", {}),
        ("ada", "no-publish", b"may_publish returned False", {"refused": 1}),
        ("ada", "$reserved", b"(protocol.dollar_topics)", {"refused": 1}),
        ("ada", "no-read", b"nothing", {"not_authorized": 1}),
    ],
)
@run_async
async def test_http_service_runs_under_the_hooks(user, topic, reply, drops):
    rules = hook(
        on_connect=lambda client, packet: client.user_name == "ada",
        on_subscribe=lambda client, request: request.topic_filter != "no-subscribe" and request,
        may_publish=lambda client, name: name != "no-publish",
        on_publish_received=lambda client, message: message.with_(payload=message.payload.upper()),
        can_read=lambda client_id, name: name != "no-read",
    )
    broker = Broker(listen="ws://127.0.0.1:0", hooks=rules)
    broker._core.services.insert(0, Echo(broker._core))
    async with broker:
        reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(broker.addresses[0]).port)
        writer.write(
            f"GET /echo HTTP/1.1\r\nHost: localhost\r\nUser: {user}\r\nTopic: {topic}\r\n\r\n".encode()
        )
        assert (await reader.read()).endswith(reply)
        writer.close()
        assert broker.stats.dropped == drops
        (device,) = await broker.list_devices()
        expected = ("client", None) if user == "ada" else (None, "Made.on_connect returned False")
        assert (device.ended_by, device.refused_reason) == expected


@pytest.mark.parametrize(
    ("setting", "user"), [("maximum_connections", None), ("maximum_connections_per_user", "ada")]
)
@run_async
async def test_gateway_client_shares_the_quotas_and_can_be_disconnected(setting, user):
    async with memory_broker(Config(capacity=Capacity(**{setting: 1}))) as broker:
        access = broker._core.access
        closed = []
        arguments = Address("memory", "memory", True), Connect("web", user_name=user), closed.append
        client = await access.connect(*arguments, protocol="test")
        assert (await Peer(broker).connect("c", user_name=user)).reason_code == 0x97
        assert (await Peer(broker).connect("web")).reason_code == 0x85
        assert await broker.disconnect("web")
        assert [error.reason for error in closed] == [0x98]
        await access.disconnect(client)
        assert (await Peer(broker).connect("c", user_name=user)).reason_code == 0
        with pytest.raises(QuotaExceeded):
            await access.connect(*arguments, protocol="test")


@run_async
async def test_failed_start_stops_the_services_in_reverse_order():
    stopped = []

    class Failing(Service):
        async def start(self):
            raise OSError("cannot start")

        async def stop(self):
            stopped.append(self)

    broker = memory_broker()
    services = [Failing(), Failing()]
    broker._core.services.extend(services)
    with pytest.raises(OSError, match="cannot start"):
        await broker.start()
    assert (stopped, broker.addresses) == (services[::-1], [])

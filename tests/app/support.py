"""Helpers for the tests of handlers, logins and requests."""

import asyncio
from contextlib import asynccontextmanager

import aiomqtt

from broker import Broker, RemoteBroker

ANY_PORT = "tcp://127.0.0.1:0"


def embedded_prefix(broker):
    """Return the start of the queues' names for the handlers in the broker's own program."""
    return "@on" if broker.config.cluster.enabled else "@app"


def device(broker, protocol=aiomqtt.ProtocolVersion.V5, **options):
    port = int(broker.addresses[0].rpartition(":")[2])
    return aiomqtt.Client("127.0.0.1", port, protocol=protocol, **{"timeout": 30, **options})


async def receive(client):
    return await asyncio.wait_for(anext(client.messages), 30)


@asynccontextmanager
async def application(form, **options):
    """Yield a running broker, and the object on which to register handlers before `start_application`."""
    async with Broker(listen=ANY_PORT, **options) as broker:
        app = broker if form == "embedded" else RemoteBroker(broker.addresses[0])
        try:
            yield broker, app
        finally:
            await app.stop()


async def start_application(app):
    if isinstance(app, RemoteBroker):
        await app.start()


def problems(broker):
    """Return the problem list as one text."""
    return "\n".join(each.text for service in broker._core.services for each in service.problems())

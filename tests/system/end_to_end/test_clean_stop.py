"""A clean stop acknowledges every message that it has routed, so no client has a reason to repeat one."""

import asyncio
import contextlib
import threading

import pytest
from paho.mqtt.client import MQTTv311

from broker import Broker, Config, HookBase, Protocol
from broker.hook.base import Hold
from broker.packet.packets import Disconnect, Puback, Pubcomp, Publish, Pubrec, Pubrel, Will
from tests.embedding.asgi_host import mounted, serving
from tests.support.broker_scenes import config
from tests.support.durable import Machine, journal_of, slow_disk
from tests.support.paho import TRANSPORTS, Paho
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.process import daemon
from tests.support.running import LISTEN, take
from tests.support.waiting import until
from tests.support.wire import turns

KEPT = {"clean_start": False, "properties": {"session_expiry_interval": 3600}}
DEVICES = 4
WINDOW = 5
MAX_MESSAGES = 20_000  # of one device


async def leave_subscriber(broker):
    peer = Peer(broker)
    await peer.connect("archive", **KEPT)
    await peer.subscribe("data", qos=2)
    peer.send(Disconnect())
    await peer.expect_end()


async def queued_count(broker):
    return next(each.queued for each in await broker.list_sessions() if each.client_id == "archive")


class Device:
    """A paho client that publishes the next message for each one that is acknowledged."""

    def __init__(self, name, url, qos, certificates):
        scheme, _, rest = url.partition(":")
        self.paho = Paho(name, MQTTv311, TRANSPORTS[scheme], clean_session=False)
        self.acknowledged = 0
        self.is_busy = threading.Event()
        self._qos = qos
        client = self.paho.client
        client.on_publish = self._on_publish
        address, _, path = rest.removeprefix("//").partition("/")
        if scheme in ("ws", "wss"):
            client.ws_set_options(path=f"/{path or 'mqtt'}")
        if scheme in ("tls", "wss"):
            client.tls_set_context(certificates.context(None))
        host, port = (rest, 1) if scheme == "unix" else address.split(":")
        assert self.paho.connect(host, int(port)).reason == 0
        for _ in range(WINDOW):
            client.publish("data", b"x", qos)

    def _on_publish(self, client, *_):
        self.acknowledged += 1
        if self.acknowledged >= 4 * WINDOW:
            self.is_busy.set()
        if self.acknowledged < MAX_MESSAGES:
            client.publish("data", b"x", self._qos)


def count_acknowledged(url, qos, certificates, stop):
    """Call *stop* while devices are publishing. Return the number of messages that they saw completed."""
    with contextlib.ExitStack() as stack:
        devices = []
        for number in range(DEVICES):
            devices.append(Device(f"device-{number}", url, qos, certificates))
            stack.callback(devices[-1].paho.close)
        assert all(device.is_busy.wait(30) for device in devices)
        stop()
        for device in devices:
            take(device.paho.ends, 1)
    return sum(device.acknowledged for device in devices)


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("kind", [*TRANSPORTS, "asgi", "daemon"])
@run_async
async def test_every_routed_message_is_acknowledged(tmp_path_factory, certificates, kind, qos):
    folder = tmp_path_factory.mktemp("stop")
    store = folder / "broker.db"
    async with memory_broker(store=store) as broker:
        await leave_subscriber(broker)
    loop = asyncio.get_running_loop()
    async with contextlib.AsyncExitStack() as stack:
        if kind == "daemon":
            process = stack.enter_context(daemon("--listen", LISTEN["tcp"], PYBROKER_STORE_PATH=str(store)))
            url = f"tcp://127.0.0.1:{process.port()}"

            def stop():
                process.process.terminate()
                assert process.end()[0] == 0
        else:
            listen = [] if kind == "asgi" else (LISTEN | {"unix": f"unix:{folder / 'mqtt'}"})[kind]
            settings = Config(tls=certificates.tls(), protocol=Protocol(anonymous="everywhere"))
            broker = await stack.enter_async_context(Broker(settings, listen=listen, store=store))
            url = broker.addresses[0] if listen else await stack.enter_async_context(serving(mounted(broker)))

            def stop():
                asyncio.run_coroutine_threadsafe(broker.stop(), loop).result(30)

        acknowledged = await asyncio.to_thread(count_acknowledged, url, qos, certificates, stop)
    async with memory_broker(store=store) as broker:
        assert await queued_count(broker) == acknowledged


@pytest.mark.parametrize("qos", [1, 2])
@run_async
async def test_stop_takes_no_message_while_it_waits_for_the_disk(tmp_path, qos):
    async with Machine(tmp_path, Config()) as machine:
        broker = machine.broker
        await leave_subscriber(broker)
        device = Peer(broker)
        await device.connect("device", **KEPT)
        requests = [Publish("data", b"x", qos, packet_id=number) for number in (1, 2)]
        if qos == 2:
            device.send(*requests)
            await device.expect(Pubrec)
            await device.expect(Pubrec)
            requests = [Pubrel(1), Pubrel(2)]
        async with slow_disk(broker):
            device.send(requests[0])
            await until(lambda: journal_of(broker).pending_batch)
            stopping = asyncio.create_task(broker.stop())
            await turns(50)
            device.send(requests[1])
            await turns(50)
        assert (await device.expect(Puback if qos == 1 else Pubcomp)).packet_id == 1
        assert (await device.expect(Disconnect)).reason_code == 0x8B
        await stopping
        await machine.stop()
        assert await queued_count(machine.broker) == 1


@pytest.mark.parametrize("is_in_time", [True, False])
@run_async
async def test_stop_waits_for_a_hook_that_holds_the_acknowledgement(is_in_time):
    stored = asyncio.get_running_loop().create_future()

    class Archive(HookBase):
        def on_taken(self, client, message, dup, origin):
            return Hold(stored)

    async with memory_broker(config(grace_time=60 if is_in_time else 0.05), hooks=Archive()) as broker:
        device = Peer(broker)
        await device.connect("device")
        device.send(Publish("data", b"x", 1, packet_id=1))
        await device.expect_nothing()
        stopping = asyncio.create_task(broker.stop())
        await turns(50)
        if is_in_time:
            stored.set_result(None)
            await device.expect(Puback)
        await stopping
        assert (await device.expect(Disconnect)).reason_code == 0x8B


@run_async
async def test_disconnect_during_a_stop_still_withdraws_the_will(tmp_path):
    async with Machine(tmp_path, Config()) as machine:
        broker = machine.broker
        await leave_subscriber(broker)
        device = Peer(broker)
        await device.connect("device", will=Will("data", b"gone", 1))
        async with slow_disk(broker):
            device.send(Publish("data", b"x", 1, packet_id=1))
            await until(lambda: journal_of(broker).pending_batch)
            stopping = asyncio.create_task(broker.stop())
            await turns(50)
            device.send(Disconnect())
            await device.expect_end()
        await stopping
        await machine.stop()
        assert await queued_count(machine.broker) == 1

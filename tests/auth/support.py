"""Brokers from TOML text, and a client for their socket listeners."""

import asyncio
import contextlib
import queue
from functools import cache
from pathlib import Path
from urllib.parse import urlsplit

from paho.mqtt import client as mqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from broker import Broker, Connect, Version
from broker.auth.hashes import hash_pbkdf2
from broker.mqtt.listeners import Listeners
from broker.packet.codec import encode
from broker.packet.packets import Disconnect, Pingreq, Pingresp
from tests.support.peer import SocketPeer

PASSWORDS = 'auth.password_file = "passwords"\n'
REFUSED = 0x87


@cache
def entry(user):
    """Return the line for a user whose password is "<user>-secret"."""
    return f"{user}:{hash_pbkdf2(f'{user}-secret'.encode(), 101)}\n"


def write_users(*users):
    Path("passwords").write_text("".join(map(entry, users)), encoding="utf-8")
    Path("passwords").chmod(0o600)


def make_broker(settings=PASSWORDS, listen="127.0.0.1:0", **options):
    Path("broker.toml").write_text(settings)
    return Broker("broker.toml", listen=listen, **options)


def problems(broker):
    return [problem.text for service in broker._core.services for problem in service.problems()]


async def finish_rechecks(broker):
    """Run the rechecks of `[auth.sql]` that are due, and wait for them."""
    await broker.sweep()
    for rechecks in broker._service(Listeners)._rechecks:
        if rechecks._task is not None:
            await asyncio.wait_for(asyncio.shield(rechecks._task), 60)


def port(broker, listener=0):
    return urlsplit(broker.addresses[listener]).port


class Client(SocketPeer):
    """`result` is the user name that the broker gave it, or the Reason Code of the refusal, or "closed"."""

    result = "closed"

    async def ping(self):
        """Return "alive", or the Reason Code of a DISCONNECT."""
        self.send(Pingreq())
        packet = await self.recv()
        assert isinstance(packet, Pingresp | Disconnect), packet
        return "alive" if isinstance(packet, Pingresp) else packet.reason_code


@contextlib.asynccontextmanager
async def connected(broker, user=None, password=None, *, listener=0, tls=None, prefix=b"", **fields):
    client = await Client.open(port(broker, listener), tls)
    client_id = fields.pop("client_id", f"c{client.writer.get_extra_info('sockname')[1]}")
    packet = Connect(client_id, user_name=user, password=password and password.encode(), **fields)
    try:
        with contextlib.suppress(OSError):
            client.send_raw(prefix + encode(packet, Version.MQTT_5))
            if connack := await client.recv():
                client.result = connack.reason_code
        if client.result == 0:
            client.info = broker.clients[client_id].info
            client.result = client.info.user_name
        yield client
    finally:
        client.drop()


async def login(*args, **options):
    async with connected(*args, **options) as client:
        return client.result


async def run_program(*command):
    """Return the exit status and the output."""
    pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.STDOUT}
    process = await asyncio.create_subprocess_exec(*map(str, command), **pipes)
    output, _ = await process.communicate()
    return process.returncode, output.decode()


@contextlib.asynccontextmanager
async def paho_client(broker, client_id, user=None, password=None, *, listener=0, filters=()):
    """Yield a persistent paho-mqtt client, with `topics` for what it receives and `present` for CONNACK."""
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, client_id, protocol=mqtt.MQTTv5)
    answers = queue.Queue()
    client.topics = []
    client.on_connect = lambda *args: answers.put(args[2].session_present)
    client.on_subscribe = lambda *args: answers.put(None)
    client.on_unsubscribe = lambda *args: answers.put(None)
    client.on_publish = lambda *args: answers.put(args[3].value)
    client.on_message = lambda *args: client.topics.append(args[2].topic)
    client.username_pw_set(user, password)
    properties = Properties(PacketTypes.CONNECT)
    properties.SessionExpiryInterval = 3600

    async def answer(_request=None):
        return await asyncio.to_thread(answers.get, timeout=30)

    async def may_publish(topic):
        return await answer(client.publish(topic, b"x", qos=1)) < 0x80

    async def received():
        await answer(client.unsubscribe("nothing"))
        return client.topics

    client.may_publish = may_publish
    client.received = received
    client.connect("127.0.0.1", port(broker, listener), clean_start=False, properties=properties)
    client.loop_start()
    try:
        client.present = await answer()
        for topic_filter in filters:
            await answer(client.subscribe(topic_filter, 1))
        yield client
    finally:
        client.disconnect()
        await asyncio.to_thread(client.loop_stop)
        async with asyncio.timeout(30):
            while client_id in broker.clients:
                await asyncio.sleep(0.005)


def make_open_broker(settings, *args, **options):
    """Return a broker on which a login without permissions gets every ordinary topic."""
    Path("open.acl").write_text("pattern readwrite #\n")
    return make_broker(f'acl.file = "open.acl"\n{settings}', *args, **options)

"""The client connection, against mosquitto, pybroker and a scripted server."""

import asyncio
import contextlib
import socket
import ssl

import pytest

from broker import Config
from broker.errors import PacketTooLarge
from broker.outgoing.mqtt import ConnectionEnded, ConnectRefused, InvalidPublish, connect, tls_context
from broker.outgoing.mqtt.decoder import Decoder
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import Connack, Connect, Disconnect, Puback, Publish, SubscribeRequest, Will
from broker.packet.reader import PacketReader
from tests.bridge.conftest import certificates as certificates
from tests.bridge.conftest import loop_thread as loop_thread
from tests.bridge.conftest import site as site
from tests.bridge.remote import INVALID_PUBLISH
from tests.support.running import LISTEN

pytestmark = pytest.mark.asyncio
V5 = Version.MQTT_5
CONNACK = encode(Connack(), V5)


async def take(connection, count):
    packets = []
    while len(packets) < count:
        for packet in await connection.receive():
            connection.acknowledge(packet)
            packets.append(packet)
    return packets


async def exchange(url, version, tls=None):
    connection = await connect(url, Connect("c", version), tls=tls)
    assert (await connection.subscribe([SubscribeRequest("t/#", 2)])).reason_codes == [2]
    for qos in (0, 1, 2):
        payloads = [b"%d" % number for number in range(50)] + [bytes(300_000)]
        sending = asyncio.gather(*(connection.publish(Publish("t/ü", each, qos)) for each in payloads))
        packets = await take(connection, len(payloads))
        assert [(packet.payload, packet.qos) for packet in packets] == [(each, qos) for each in payloads]
        assert {answer and answer.reason_code for answer in await sending} == {0 if qos else None}
    await connection.unsubscribe(["t/#"])
    await connection.ping()
    await connection.close()
    with pytest.raises(ConnectionEnded):
        await connection.publish(Publish("t", b"", 1))


@pytest.mark.parametrize("version", [Version.MQTT_3_1_1, V5])
async def test_mosquitto(site, version):
    await exchange(f"127.0.0.1:{site.mosquitto('max_inflight_messages 100')}", version)


@pytest.mark.parametrize("scheme", LISTEN)
async def test_transports(site, certificates, scheme):
    server = site.serve(Config(listen=(LISTEN[scheme],), tls=certificates.tls()))
    tls = tls_context(str(certificates.ca)) if scheme in ("tls", "wss") else None
    await exchange(server.url(scheme), V5, tls)


async def test_authorities_need_no_key_usage(monkeypatch):
    """Python 3.13 demands it by default."""
    context = ssl.create_default_context()
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    monkeypatch.setattr(ssl, "create_default_context", lambda **files: context)
    assert not tls_context().verify_flags & ssl.VERIFY_X509_STRICT
    assert context.verify_mode == ssl.CERT_REQUIRED


@pytest.mark.parametrize("version", [Version.MQTT_3_1_1, V5])
async def test_will_is_sent_only_on_request(site, version):
    port = site.mosquitto()
    watcher = site.client(port, "will")
    for payload in (b"discarded", b"sent"):
        connection = await connect(f"127.0.0.1:{port}", Connect("c", version, will=Will("will", payload)))
        await connection.close(send_will=payload == b"sent")
    assert watcher.payloads(1) == [b"sent"]


async def test_limits_of_the_server(site):
    port = site.mosquitto("message_size_limit 100", "max_packet_size 1000", "max_inflight_messages 2")
    connection = await connect(f"127.0.0.1:{port}", Connect("c"))
    answers = await asyncio.gather(*(connection.publish(Publish("x", b"", 2)) for _ in range(30)))
    assert {answer.reason_code for answer in answers} == {0}
    with pytest.raises(PacketTooLarge):
        await connection.publish(Publish("t", bytes(2000), 1))
    assert (await connection.publish(Publish("t", bytes(200), 1))).reason_code == 0x95
    await connection.close()


@contextlib.asynccontextmanager
async def scripted(answer):
    """Yield the address of a server that sends *answer* after CONNECT, and a queue of what it receives."""
    received = asyncio.Queue()

    async def serve(reader, writer):
        decoder = PacketReader()
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65536):
                for packet in decoder.feed(data):
                    received.put_nowait(packet)
                    if isinstance(packet, Connect):
                        writer.write(answer)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", received


@pytest.mark.parametrize(
    ("answer", "error", "text"),
    [
        (b"\x20\x02\x00\x01", ConnectRefused, "Unsupported protocol version"),
        (encode(Connack(False, 0x87, {"reason_string": "no"}), V5), ConnectRefused, r"\(0x87\): 'no'"),
        (b"\xd0\x00", ConnectionEnded, "not CONNACK"),
        (b"\x20\x03\xff\x00\x00", ConnectionEnded, "invalid MQTT packet"),
        (b"\x20\xff\xff\xff\x7f", ConnectionEnded, "only a PUBLISH may have more than 16 MiB"),
        (b"", TimeoutError, "within 0.1 s"),
    ],
)
async def test_failure_to_connect(answer, error, text):
    async with scripted(answer) as (address, _):
        with pytest.raises(error, match=text):
            await connect(address, Connect("c"), timeout=30 if answer else 0.1)


@pytest.mark.parametrize(
    ("answer", "text", "reason_code"),
    [
        (CONNACK + encode(Disconnect(0x8E), V5), "Session taken over", 0x8E),
        (encode(Connack(False, 0, {"server_keep_alive": 1, "receive_maximum": 1}), V5), "Keep Alive", None),
    ],
)
async def test_every_wait_ends_with_the_connection(answer, text, reason_code):
    async with scripted(answer) as (address, _):
        connection = await connect(address, Connect("c"))
        waits = [connection.publish(Publish("t", b"", 1)) for _ in range(4)]
        waits += [connection.receive(), connection.subscribe([SubscribeRequest("t")]), connection.ping()]
        errors = await asyncio.gather(*waits, return_exceptions=True)
        assert set(errors) == {await connection.wait_ended()}
        assert text in str(errors[0]) and errors[0].reason_code == reason_code


async def test_keep_alive_spares_a_slow_upload_until_the_server_freezes():
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        listener.setblocking(False)
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        connecting = asyncio.create_task(connect(address, Connect("c", keep_alive=1)))
        server, _ = await loop.sock_accept(listener)
    with server:
        await loop.sock_recv(server, 4096)
        await loop.sock_sendall(server, CONNACK)
        connection = await connecting
        await connection.publish(Publish("t", bytes(600_000)))
        for _ in range(70):  # for over three periods of Keep Alive
            await loop.sock_recv(server, 4096)
            await asyncio.sleep(0.05)
        assert not connection.ended.done()
        assert "Keep Alive" in str(await asyncio.wait_for(connection.wait_ended(), 60))


async def test_a_subscription_asks_for_no_more_than_the_maximum_qos(site):
    remote = site.scripted(lambda packet: 0, {"maximum_qos": 1})  # it grants what is asked for
    connection = await connect(f"127.0.0.1:{remote.port}", Connect("c"))
    answer = await connection.subscribe([SubscribeRequest("a", 2), SubscribeRequest("b", 0)])
    await connection.close()
    assert answer.reason_codes == [1, 0]


async def test_an_invalid_message_does_not_end_the_connection():
    async with scripted(CONNACK + INVALID_PUBLISH + encode(Publish("t", b"good"), V5)) as (address, _):
        connection = await connect(address, Connect("c"))
        bad, good = await take(connection, 2)
        assert isinstance(bad, InvalidPublish) and "response_topic" in str(bad.error)
        assert good.payload == b"good"
        await connection.close()


async def test_acknowledgement_with_a_reason_and_properties():
    async with scripted(CONNACK + encode(Publish("t", b"x", 1, packet_id=7), V5)) as (address, received):
        properties = {"user_property": [("a", "b")]}
        connection = await connect(address, Connect("c", properties=properties))
        connection.acknowledge((await connection.receive())[0], 0x80, properties)
        await connection.close()
        assert (await received.get()).properties == properties
        assert await received.get() == Puback(7, 0x80, properties)
        assert await received.get() == Disconnect()


@pytest.mark.parametrize("step", [1, 2, 3, 7, 200])
async def test_packets_may_arrive_in_pieces(step):
    sent = [Puback(1), Publish("t", bytes(20_000)), Puback(2, 0x97), Publish("t", bytes(130)), Disconnect()]
    data = b"".join(encode(packet, V5) for packet in sent)
    decoder = Decoder(V5, True)
    packets = []
    for at in range(0, len(data), step):
        decoder.feed(data[at : at + step], packets)
    assert packets == sent

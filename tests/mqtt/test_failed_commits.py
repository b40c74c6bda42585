"""What CONNECT, SUBSCRIBE and UNSUBSCRIBE get from a failing store, as docs/operations/durability.md says."""

import pytest

from broker.packet.enums import Version
from broker.packet.packets import Connack, Connect, Disconnect, Subscribe, SubscribeRequest, Unsubscribe
from tests.support.broker_scenes import config
from tests.support.durable import broken_disk, committed, failed
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.waiting import until

V4, V5 = Version.MQTT_3_1_1, Version.MQTT_5
CLOSED = None


def connect(client_id, version):
    properties = {"session_expiry_interval": 100} if version is V5 else {}
    return Connect(client_id, version, clean_start=False, properties=properties)


async def prepare(broker, kind, version):
    """Return a client, and the packet with which it changes a persistent session."""
    peer = Peer(broker, version)
    if kind == "CONNECT":
        return peer, connect("a", version)
    peer.send(connect("a", version))
    await peer.expect(Connack)
    await peer.subscribe("old")
    await committed(broker)
    return peer, Subscribe(2, [SubscribeRequest("new")]) if kind == "SUBSCRIBE" else Unsubscribe(2, ["old"])


@pytest.mark.parametrize("queue_full", ["slow_publishers", "refuse"])
@pytest.mark.parametrize("kind", ["CONNECT", "SUBSCRIBE", "UNSUBSCRIBE"])
@run_async
async def test_request_in_a_failed_commit_is_closed_and_the_log_names_the_store(
    kind, queue_full, tmp_path, caplog
):
    caplog.set_level("INFO", "broker.client")
    async with memory_broker(config(queue_full=queue_full), store=tmp_path / "broker.db") as broker:
        peer, request = await prepare(broker, kind, V5)
        with broken_disk(broker, full=False):
            peer.send(request)
            with pytest.raises(ConnectionResetError):
                await peer.recv()
            await until(lambda: "disconnected 'a'" in caplog.text)
    [line] = [each for each in caplog.messages if "disconnected 'a'" in each]
    assert "the store could not save its changes" in line and "broker.db" in line


@pytest.mark.parametrize(
    ("kind", "codes"),
    [
        ("CONNECT", (0x97, 0x83, 3, CLOSED)),
        ("SUBSCRIBE", (0x97, 0x83, 0x80, 0x80)),
        ("UNSUBSCRIBE", (0x80, 0x83, CLOSED, CLOSED)),
    ],
)
@pytest.mark.parametrize(
    ("column", "is_full", "version"), [(0, True, V5), (1, False, V5), (2, True, V4), (3, False, V4)]
)
@pytest.mark.parametrize("queue_full", ["slow_publishers", "refuse"])
@run_async
async def test_request_after_a_failed_commit(queue_full, column, is_full, version, kind, codes, tmp_path):
    async with memory_broker(config(queue_full=queue_full), store=tmp_path / "broker.db") as broker:
        peer, request = await prepare(broker, kind, version)
        with broken_disk(broker, full=is_full):
            Peer(broker).send(connect("first", V5), Disconnect())
            await failed(broker)
            peer.send(request)
            answer = await peer.recv()
    if answer is None:
        code = CLOSED
    else:
        code = answer.reason_code if kind == "CONNECT" else max(answer.reason_codes, default=0)
    assert code == (codes[column] if queue_full == "refuse" else 0)

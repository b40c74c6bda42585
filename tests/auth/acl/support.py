"""A broker with an ACL file, and clients that collect what they receive."""

from contextlib import asynccontextmanager

from broker import Broker
from broker.config import load
from broker.packet.packets import Pingreq, Pingresp, Puback, Publish
from tests.support.peer import Peer, settle
from tests.support.wire import turns

KEEP = {"clean_start": False, "properties": {"session_expiry_interval": 3600}}


@asynccontextmanager
async def serving(folder, rules, *settings, listen="memory:", store=False, **options):
    if rules is not None:
        (folder / "acl").write_bytes(rules.encode())
        settings += (f"acl.file={folder / 'acl'}",)
    if store:
        settings += (f"store.path={folder / 'broker.db'}",)
    async with Broker(load(None, {}, settings), listen=listen, **options) as broker:
        yield broker


async def change_rules(broker, folder, rules):
    (folder / "acl").write_bytes(rules.encode())
    await broker.reload()


async def login(broker, user_name, *filters, client_id=None, qos=1, **fields):
    peer = Peer(broker)
    assert (await peer.connect(client_id or user_name, user_name=user_name, **fields)).reason_code == 0
    if filters:
        assert (await peer.subscribe(*filters, qos=qos)).reason_codes == [qos] * len(filters)
    return peer


async def leave(broker, peer, client_id):
    peer.drop()
    await settle(broker, client_id)


async def received(peer):
    """Acknowledge QoS 1 messages until no more arrive, and return the topics."""
    topics = []
    while True:
        before = len(topics)
        await turns()
        peer.send(Pingreq())
        while not isinstance(packet := await peer.recv(), Pingresp):
            topics.append(packet.topic_name)
            if packet.qos == 1:
                peer.send(Puback(packet.packet_id))
        if len(topics) == before:
            return topics


async def publish_together(peer, topics):
    """Publish at QoS 1 in one write, so that the fast lane makes runs. Return the Reason Codes."""
    peer.send(*(Publish(topic, b"x", 1, packet_id=number) for number, topic in enumerate(topics, 1)))
    return [(await peer.expect(Puback)).reason_code for _ in topics]

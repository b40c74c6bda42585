"""Among many offline sessions, each message reaches exactly those that are connected or would keep it."""

import random

import pytest

from broker.packet.packets import Pingreq, Pingresp, Puback
from tests.support.peer import Peer, memory_broker, run_async, settle

KEEP = {"clean_start": False, "properties": {"session_expiry_interval": 3600}}


async def read(peer):
    peer.send(Pingreq())
    payloads = []
    while not isinstance(packet := await peer.recv(), Pingresp):
        payloads.append(packet.payload)
        if packet.qos:
            peer.send(Puback(packet.packet_id))
    return payloads


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("seed", range(3))
@run_async
async def test_recipients_follow_the_connections(seed, is_shared):
    dice = random.Random(seed)
    granted = {f"c{number}": 1 if is_shared else number % 2 for number in range(20)}
    owed = {name: [] for name in granted}
    online = {}
    async with memory_broker() as broker:

        async def toggle(name):
            if name in online:
                await read(online[name])  # so that its acknowledgements have arrived
                online.pop(name).drop()
                await settle(broker, name)
                return
            online[name] = Peer(broker)
            await online[name].connect(name, **KEEP)
            assert await read(online[name]) == owed[name]
            owed[name] = []

        for name, qos in granted.items():
            await toggle(name)
            await online[name].subscribe("$share/g/t/#" if is_shared else "t/#", qos=qos)
            await toggle(name)
        sender = Peer(broker)
        await sender.connect("sender")
        for number in range(100):
            if dice.random() < 0.3 or not online:
                await toggle(dice.choice(list(online) if len(online) > 3 else list(granted)))
            if not online:
                continue
            payload, qos = b"%d" % number, dice.randrange(2)
            await sender.publish(f"t/{dice.randrange(3)}", payload, qos=qos, retain=dice.random() < 0.3)
            await read(sender)
            got = [each for peer in online.values() for each in await read(peer)]
            assert got == [payload] * (1 if is_shared else len(online))
            for name in granted.keys() - online.keys():
                if qos and granted[name] and not is_shared:
                    owed[name].append(payload)
        assert not broker.stats.dropped

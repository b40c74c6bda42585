"""Runs a site for two simulated years in the folder given as argument, and prints what happened as JSON."""

import asyncio
import json
import logging
import os
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from broker import MessageLog, Version
from broker.packet.packets import Puback, Publish
from tests.support.broker_scenes import config
from tests.support.peer import Clock, Peer, memory_broker, settle
from tests.support.waiting import until

WEEKS = 104
DAY = 86400
READINGS = 20  # a week, and as many commands


@dataclass
class Reading:
    celsius: float


async def leave_session(broker, client_id, topic_filter):
    peer = Peer(broker, Version.MQTT_3_1_1)
    await peer.connect(client_id, clean_start=False)
    await peer.subscribe(topic_filter, qos=1)
    peer.drop()
    await settle(broker, client_id)


async def fetch_commands(broker):
    meter = Peer(broker, Version.MQTT_3_1_1)
    await meter.connect("meter", clean_start=False)
    for _ in range(READINGS):
        meter.send(Puback((await meter.expect(Publish)).packet_id))
    await meter.expect_nothing()
    meter.drop()
    await settle(broker, "meter")


async def main(folder):
    clock, wall = Clock(), Clock(1_800_000_000.0)
    log = MessageLog(folder / "log", wall=wall)
    broker = memory_broker(config(), store=folder / "broker.db", hooks=[log], clock=clock, wall=wall)
    handled = []
    refused = Counter()

    @broker.on("sensors/{device}")
    async def save(device: str, reading: Reading):
        handled.append(reading)

    async def send(sender, topic_name, payload, count):
        peer = Peer(broker)
        await peer.connect(sender)
        for _ in range(count):
            refused[sender] += await peer.publish(topic_name, payload or os.urandom(10_000), qos=1) >= 0x80
        peer.drop()
        await settle(broker, sender)

    async with broker:
        await leave_session(broker, "meter", "commands/meter")
        for week in range(WEEKS):
            for app in range(10):
                await leave_session(broker, f"app-{week}-{app}", "news/#")
            await send("news", "news/today", None, 150)
            await send("junk", "sensors/broken", None, 240)
            await send("sensor", "sensors/good", b'{"celsius": 21.5}', READINGS)
            await send("operator", "commands/meter", b"read", READINGS)
            if refused["sensor"] or refused["operator"]:
                break
            await until(lambda week=week: len(handled) == (week + 1) * READINGS)
            for _ in range(7):
                clock.now += DAY
                wall.now += DAY
                await broker.sweep()
                await asyncio.sleep(0.01)
            await fetch_commands(broker)
        result = {"weeks": week + 1, "refused": +refused, "handled": len(handled)}
        result |= {"dropped": broker._core.stats.dropped, "log": log.sys_values()["log/state"]}
    print(json.dumps(result))


if __name__ == "__main__":
    logging.disable(logging.ERROR)
    asyncio.run(main(Path(sys.argv[1])))

"""A QoS 2 message reaches a QoS 1 subscriber only after its PUBREL is committed, even through the queue."""

import contextlib

from tests.conformance import wire
from tests.support.peer import run_async
from tests.system.faults.daemon import Restartable
from tests.system.faults.history import Arrived, Killed
from tests.system.faults.killer import TAKES, VARIABLE
from tests.system.faults.points import TOPIC, Scene

WINDOW = 7


@run_async
async def test_crash_before_pubrel_is_committed_does_not_repeat_queued_messages(tmp_path):
    with contextlib.closing(Restartable(tmp_path / "broker.db", ["capacity.sys_interval=0"])) as broker:
        # Once armed, the broker finishes no commit.
        broker.start(module="tests.system.faults.killer", **{VARIABLE: "commit: after", TAKES: "600"})
        scene = Scene(broker, version=5)
        publisher, subscriber = scene.peer("pub"), scene.peer("sub")
        publisher.withhold = {"PUBREC"}
        subscriber.withhold = {"PUBLISH"}
        await publisher.connect()
        await subscriber.connect(receive_maximum=WINDOW)
        await subscriber.subscribe(TOPIC, qos=1)

        def arrivals():
            return [event for event in scene.history if isinstance(event, Arrived)]

        # Fill the subscriber's window, so that the QoS 2 messages will be queued.
        for _ in range(WINDOW):
            publisher.publish(TOPIC, qos=1)
        tags = [publisher.publish(TOPIC, qos=2) for _ in range(WINDOW)]
        await publisher.until(lambda: len(publisher.seen) == 2 * WINDOW, "PUBACK and PUBREC")
        await subscriber.until(lambda: len(arrivals()) == WINDOW, "a full window")

        # Occupy the writer thread, so that everything after this stays in one open batch.
        await scene.armed()
        publisher.publish("other", qos=1, retain=True)
        await publisher.ping()
        await publisher.ping()

        for packet_id, outgoing in publisher.unfinished.items():
            if outgoing.released:
                publisher.raw(wire.pubrel(packet_id))
        await publisher.ping()
        for event in arrivals():
            subscriber.raw(wire.puback(event.packet_id))
        await subscriber.ping()

        broker.kill()
        scene.history.append(Killed("broker"))
        for peer in scene.peers:
            await peer.over()
            peer.withhold.clear()
        broker.start()
        await scene.settled()
        assert [event.tag for event in arrivals() if event.tag in tags] == tags
        for peer in scene.peers:
            await peer.drop()

"""Queues and streams with paho-mqtt and the mosquitto tools, on default settings."""

import asyncio
import subprocess
import time
from queue import Queue

import pytest
from paho.mqtt.client import MQTTv311
from paho.mqtt.subscribeoptions import SubscribeOptions

from tests.queues import helpers
from tests.support.paho import connected, properties, session
from tests.support.running import take
from tests.support.tools import require_tool


def offsets(messages):
    return [int(dict(message.properties.UserProperty)["offset"]) for message in messages]


def fill(running, queue, count):
    running.run(helpers.fill(running.broker, queue, count))


def ack(client, *messages):
    for message in messages:
        client.client.ack(message.mid, message.qos)


@pytest.mark.parametrize("qos", [1, 2])
def test_positions_in_acknowledgement_and_delivery(running, qos):
    fill(running, "audit", 2)
    answers = Queue()
    with connected(running, "c") as client:
        client.client.on_publish = lambda *args: answers.put((args[3].value, args[4].UserProperty))
        client.client.publish("$queue/orders", "one", qos)
        own = properties("PUBLISH", UserProperty=("own", "1"))
        client.client.publish("$queue/orders,audit", "two", qos, retain=True, properties=own)
        (code, single), (_, several) = take(answers, 2)
        assert client.subscribe("$queue/orders", qos) == qos
        first, second = client.take(2)
    epoch = running.run(running.broker.queues.describe("orders")).epoch
    assert (code, single) == (0, [("offset", "1"), ("epoch", epoch)])
    assert [value for name, value in several if name == "offset"] == ["orders=2", "audit=3"]
    found = dict(first.properties.UserProperty)
    assert abs(int(found.pop("timestamp")) / 1000 - time.time()) < 60
    assert found == {"offset": "1", "epoch": epoch, "queue": "orders"}
    assert (second.topic, second.payload, second.qos, second.retain) == ("$queue/orders", b"two", qos, False)
    assert second.properties.UserProperty[:2] == [("own", "1"), ("offset", "2")]


@pytest.mark.parametrize("ending", ["cut", "takeover"])
@pytest.mark.parametrize("clean_start", [False, True])
def test_unacknowledged_messages_return(running, ending, clean_start):
    fill(running, "q", 5)
    options = {"manual_ack": True, "properties": session(60)}
    with connected(running, "c", **options) as first:
        first.subscribe("$queue/q", 1)
        sent = first.take(5)
        ack(first, sent[4], sent[1], sent[3])
        first.nothing_more()
        assert running.run(helpers.progress(running.broker, "c")) == (5, [1, 3])
        if ending == "cut":
            first.cut()
        with connected(running, "c", clean_start=clean_start, **options) as second:
            fill(running, "q", 1)
            if clean_start:
                second.subscribe("$queue/q", 1)
            again = second.nothing_more_but(3)
    assert offsets(again) == [1, 3, 6]
    assert [dict(each.properties.UserProperty).get("redelivered") for each in again] == ["1", "1", None]
    assert [each.dup for each in again] == [not clean_start, not clean_start, False]
    assert clean_start or [each.mid for each in again[:2]] == [sent[0].mid, sent[2].mid]


def test_receive_maximum_is_the_window_and_queues_take_turns(running):
    fill(running, "deep", 50)
    fill(running, "shallow", 3)
    with connected(running, "c", manual_ack=True, properties=session(0, ReceiveMaximum=3)) as client:
        client.client.subscribe([("$queue/deep", 1), ("$queue/shallow", 1)])
        take(client._subacks, 1)
        got = client.nothing_more_but(3)
        for number in range(5):
            ack(client, got[number])
            got += client.nothing_more_but(1)
    assert "".join(message.topic[7] for message in got) == "dsdsdsdd"


def test_start_by_offset_and_time(running):
    fill(running, "q", 2)
    time.sleep(0.005)
    between = time.time()
    fill(running, "q", 2)
    for start, expected in (("offset=2", [2, 3, 4]), (f"time={between}", [3, 4])):
        with connected(running) as client:
            client.subscribe("$queue/q", options=SubscribeOptions(1), UserProperty=("start", start))
            assert offsets(client.nothing_more_but(len(expected))) == expected


def test_group_shares_work_and_survives_a_lost_member(running):
    options = {"manual_ack": True, "properties": session(60)}
    with connected(running, "a", **options) as a, connected(running, "b", **options) as b:
        for member in (a, b):
            member.subscribe(
                "$share/g/$queue/jobs", options=SubscribeOptions(1), UserProperty=("in-flight", "100")
            )
        for count in (1, 1, 4):
            fill(running, "jobs", count)
        of_a, of_b = a.take(3), b.take(3)
        assert sorted(offsets(of_a + of_b)) == [1, 2, 3, 4, 5, 6]
        ack(a, of_a[1])
        a.nothing_more()
        a.cut()
        assert offsets(b.nothing_more_but(2)) == offsets(of_a[::2])
        with connected(running, "a", clean_start=False, **options) as back:
            back.nothing_more()


def test_mqtt_311_session_is_persistent(running):
    with connected(running, "old", MQTTv311, clean_session=False, manual_ack=True) as client:
        client.subscribe("$queue/q", 1)
        for payload in "ab":
            client.publish("$queue/q", payload, 1)
        ack(client, client.take(2)[0])
    with connected(running, "old", MQTTv311, clean_session=False) as client:
        assert [message.payload for message in client.nothing_more_but(1)] == [b"b"]
    assert running.run(running.broker.queues.describe_client("old")).persistent


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("-V 5 -q 1 -t $queue/x -D subscribe user-property start oldest", "abc"),
        ("-t $queue/x", "abc"),
        ("-q 2 -t $stream/@2/$queue/x", "bc"),
    ],
)
def test_mosquitto_tools(running, arguments, expected):
    require_tool("mosquitto_sub", install="mosquitto-clients")
    address = ["-h", "127.0.0.1", "-p", str(running.port())]
    for qos, payload in enumerate("abc"):
        command = ["mosquitto_pub", *address, "-q", str(2 - qos), "-t", "$queue/x", "-m", payload]
        subprocess.run(command, check=True, timeout=30)
    command = ["mosquitto_sub", *address, *arguments.split(), "-N", "-C", str(len(expected))]
    assert subprocess.check_output(command, text=True, timeout=30) == expected


def test_python_interface_from_another_thread(running):
    async def work():
        async with running.broker.queues.subscribe("c", "q") as subscription:
            assert await helpers.is_idle(subscription)
            assert await running.broker.queues.publish("p", "q", "x") == {"q": 1}
            (delivery,) = await helpers.take(subscription, 1)
            assert await delivery.ack()
        return await helpers.progress(running.broker, "c")

    assert asyncio.run(work()) == (1, [])

"""Publishing, expectations, waits and their failure messages."""

import asyncio
import re
import socket
from pathlib import Path
from unittest.mock import ANY

import aiomqtt
import pytest

from broker import HookBase, MqttError
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import Connect, Will
from broker.testing import MqttBroker
from tests.support.waiting import wait_until
from tests.testing.support import failure, send

PAYLOAD = '{"t": 21.5, "tags": ["é"]}'


@pytest.mark.parametrize(
    ("name", "right", "wrong", "explanation"),
    [
        ("payload", PAYLOAD, "", "payload: expected b'', got b'{"),
        ("payload", PAYLOAD.encode(), b"x", "payload: expected b'x'"),
        ("payload", re.compile("é"), re.compile(b"22"), "does not contain the pattern b'22'"),
        ("payload", lambda data: b"21" in data, bytes.isdigit, "the function returned False"),
        ("json", {"t": pytest.approx(21, abs=1), "tags": ANY}, {"t": 21.5}, "json['tags']: unexpected"),
        ("json", {"tags": ("é",), "t": 21.5}, {"tags": ["e"]}, "json['tags'][0]: expected 'e', got 'é'"),
        ("json", ANY, None, "json: expected None"),
        ("qos", 1, 0, "qos: expected 0, got 1"),
        ("retain", True, False, "retain: expected False, got True"),
        ("client_id", "app", "other", "client_id: expected 'other', got 'app'"),
        ("properties", {}, {"content_type": "a"}, "properties['content_type']: expected 'a', got None"),
    ],
)
def test_conditions(kit, connect, name, right, wrong, explanation):
    send(connect(), "a/b", PAYLOAD, retain=True)
    assert explanation in failure(kit.expect, "a/#", **{name: wrong})
    kit.expect_none("a/#", within=0, **{name: wrong})
    assert "but received 'a/b'" in failure(kit.expect_none, "a/#", **{name: right})
    message = kit.expect("a/#", **{name: right})
    assert (message.topic, message.text, message.json()["t"]) == ("a/b", PAYLOAD, 21.5)


def test_each_message_matches_once_oldest_first(kit, connect):
    client = connect()
    for payload in "123":
        send(client, "a", payload)
    assert [kit.expect("a", "2").text, kit.expect("a").text, kit.expect("a").text] == ["2", "1", "3"]
    assert "an earlier expect() already matched" in failure(kit.expect, "a")
    kit.expect_none("#", within=0)
    assert len(kit.messages) == 3
    kit.clear()
    assert kit.messages == []


def test_nearest_match_is_found_among_many_and_the_report_is_short(kit, connect):
    client = connect()
    send(client, "house/kitchen", "on")
    send(client, "big", "x" * 100_000 + "1")
    for number in range(30):
        send(client, f"garden/{number}", "on")
    text = failure(kit.expect, "house/kitchn", "on")
    assert "Nearest match: 'house/kitchen'" in text
    assert "last 20 of 32" in text
    text = failure(kit.expect, "big", "x" * 100_000 + "2")
    assert re.search(r"payload\[\d+:\]: expected b'x+2', got b'x+1'", text)
    assert len(text) < 2500
    assert "not JSON" in failure(kit.expect, "big", json=1)


def test_documented_failure_message(kit, connect):
    lamp = connect("lamp")
    lamp.subscribe("lamp/set")
    kit.wait_for_subscription("lamp/set")
    kit.publish("lamp/set", json={"on": True, "level": 80})
    send_back = kit.wait_until(lambda: lamp.received)[0]
    lamp.publish("lamp/state", send_back)
    kit.wait_until(lambda: kit.messages)
    text = failure(kit.expect, "lamp/state", json={"on": True, "level": 75})
    assert (
        text.replace("within 0", "within 5")
        in (Path(__file__).parents[2] / "docs/python/pytest.md").read_text()
    )


class Greeter(HookBase):
    async def init(self, broker):
        self.broker = broker

    async def on_connected(self, client):
        await self.broker.publish("hello", client.client_id, properties={"user_property": [("a", "b")]})

    def may_publish(self, client, topic_name):
        return False


@pytest.mark.parametrize("kit", [{"hooks": Greeter()}], indirect=True)
def test_hook_messages_count_but_own_and_refused_messages_do_not(kit, connect):
    send(connect(), "secret", "x")
    kit.publish("own", "x", qos=1, retain=True)
    kit.expect("hello", "app", properties={"user_property": [("a", "b")]})
    text = failure(kit.expect, "#")
    assert "on 'secret' from 'app' was refused: " in text
    assert "to 'own', which had no subscriber" in text
    assert "ignores the test's own publish() calls" in text


def test_waits_for_clients(kit, connect):
    assert "No client was connected" in failure(kit.wait_for_connection)
    client = connect(keepalive=17)
    assert kit.wait_for_connection("app").keep_alive == 17
    client.subscribe("$share/g/a/+")
    for topic in ("a/b", "a/+", "$share/g/a/+"):
        assert kit.wait_for_subscription(topic).client_id == "app"
    assert "'app', subscribed to ['$share/g/a/+']" in failure(kit.wait_for_subscription, "a/#")
    assert "'other'" in failure(kit.wait_for_subscription, "a/b", client_id="other")
    assert "No client disconnected" in failure(kit.wait_for_disconnection)
    client.disconnect()
    assert kit.wait_for_disconnection("app").reason == 0
    assert "No client is connected" in failure(kit.wait_for_subscription, "a/b", within=0.01)
    assert "still []" in failure(kit.wait_until, list, within=0.01)


def test_waiting_does_not_block_a_client_on_the_same_loop():
    async def echo(kit):
        async with aiomqtt.Client(kit.host, kit.port) as client:
            await client.subscribe("in")
            await client.publish("out", (await anext(client.messages)).payload)

    async def main():
        async with MqttBroker(timeout=20) as kit, asyncio.TaskGroup() as tasks:
            with pytest.raises(TimeoutError):  # a cancelled wait must not take the reply
                await asyncio.wait_for(kit.expect("out"), 0.01)
            async with kit.offline():
                await kit.clock.advance(1)
            task = tasks.create_task(echo(kit))
            await kit.wait_for_subscription("in")
            reply, *_ = await asyncio.gather(
                kit.expect("out"), kit.wait_until(task.done), kit.publish("in", "7")
            )
            assert reply.text == "7"
            with pytest.raises(AssertionError, match="No message on 'out'"):
                await kit.expect("out", within=0.01)

    asyncio.run(main())


@pytest.mark.parametrize(
    "call",
    [
        lambda kit: kit.expect("a"),
        lambda kit: kit.expect_none("a"),
        lambda kit: kit.publish("a"),
        lambda kit: kit.wait_until(list),
        lambda kit: kit.wait_for_connection(),
        lambda kit: kit.clock.advance(1),
    ],
)
def test_forgotten_await_fails_and_names_the_line(call):
    async def main():
        async with MqttBroker() as kit:
            call(kit)

    with pytest.raises(
        AssertionError, match=f"test_expect.py:{call.__code__.co_firstlineno} was never awaited"
    ):
        asyncio.run(main())


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda kit: kit.expect("a/#/b"), MqttError, "#"),
        (lambda kit: kit.publish("a/#"), MqttError, "wildcard"),
        (lambda kit: kit.expect("a", {"t": 1}), TypeError, "json="),
        (lambda kit: kit.expect("a", asyncio.sleep), TypeError, "plain function"),
        (lambda kit: kit.expect_none("a", qos=3), ValueError, "qos"),
        (lambda kit: kit.expect_none("a", paylod="x"), TypeError, "paylod"),
        (lambda kit: kit.expect("a", within="1"), TypeError, "within"),
        (lambda kit: kit.publish("a", "x", json=1), TypeError, "not both"),
        (lambda kit: kit.wait_until(lambda: asyncio.sleep(0)), TypeError, "awaitable"),
        (lambda kit: kit.clock.advance(-1), ValueError, "negative"),
        (lambda kit: kit.refuse_connections(reason=5), ValueError, "ReasonCode"),
        (lambda kit: kit.refuse_connections(0x87), TypeError, "client_id"),
        (lambda kit: kit.drop_connection("typo"), AssertionError, "no client with the ID 'typo'"),
    ],
)
def test_bad_arguments(kit, call, error, text):
    with pytest.raises(error, match=text):
        call(kit)


@pytest.mark.parametrize(
    ("will", "setting"),
    [("$aws/things/hub/w", "protocol.dollar_topics"), ("a/" * 200, "limits.maximum_topic_levels")],
    ids=["dollar", "levels"],
)
def test_client_that_is_refused_for_its_will_is_named(kit, will, setting):
    packet = Connect("hub", Version.MQTT_3_1_1, will=Will(will, b""))
    with socket.create_connection((kit.host, kit.port)) as connection:
        connection.sendall(encode(packet, packet.version))
        wait_until(lambda: "was refused" in failure(kit.expect, "#"))
    text = failure(kit.expect, "#")
    assert "'hub' was refused: topic name invalid (0x90): will topic" in text and setting in text

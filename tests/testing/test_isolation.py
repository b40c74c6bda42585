"""The kit beside tools that patch time, and mistakes that must not pass."""

import asyncio
import subprocess
import sys
from unittest import mock

import aiomqtt
import freezegun
import paho.mqtt.client as paho
import pytest
from paho.mqtt import publish

from broker import HookBase, NotAuthorized, ProtocolError
from broker.testing import MqttBroker
from tests.testing.support import failure, send

IMPORTED_WHILE_FROZEN = """
import freezegun
with freezegun.freeze_time("2020-01-01"):
    from broker.testing import MqttBroker
    with MqttBroker() as kit:
        kit.expect_none("a")
        kit.restart()
"""


@pytest.mark.parametrize(
    "patch",
    [
        lambda: freezegun.freeze_time("2020-01-01"),
        lambda: mock.patch("asyncio.sleep", new=mock.AsyncMock()),
        lambda: mock.patch("time.monotonic", new=lambda: 0.0),
    ],
    ids=["freezegun", "asyncio.sleep", "time.monotonic"],
)
def test_waits_end_while_time_is_patched(patch, connect):
    async def wait_in_a_task():
        with pytest.raises(AssertionError, match="still False"):
            await kit.wait_until(bool, within=0.02)

    with MqttBroker({"capacity.sweep_interval": 0.01}, timeout=20) as kit:
        client = connect(broker=kit)
        with patch() as stand_in:
            kit.expect_none("a", within=0.05)
            assert "No message" in failure(kit.expect, "a", within=0.02)
            assert "still False" in failure(kit.wait_until, bool, within=0.02)
            asyncio.run(wait_in_a_task())
            kit.drop_connection()
            kit.wait_until(lambda: client.endings)
            kit.restart()
    if isinstance(stand_in, mock.AsyncMock):
        stand_in.assert_not_called()


def test_kit_can_be_imported_while_time_is_frozen():
    subprocess.run([sys.executable, "-c", IMPORTED_WHILE_FROZEN], check=True, timeout=120)


def fail_an_assertion(*_):
    raise AssertionError("wrong client")


def failing_hook(event, fail=fail_an_assertion):
    return type("Check", (HookBase,), {event: fail})()


def publish_once(kit):
    async def use():
        async with aiomqtt.Client(kit.host, kit.port, protocol=aiomqtt.ProtocolVersion.V5) as client:
            await client.publish("a")

    try:
        asyncio.run(use())
    except aiomqtt.MqttError:  # a failed hook refuses the client
        pass


@pytest.mark.parametrize("event", ["on_connect", "on_connected", "may_publish", "on_disconnect", "stop"])
def test_failing_hook_fails_the_test_unless_allowed(event):
    with pytest.raises(AssertionError, match=rf"Check.{event} raised .*wrong client") as caught:  # noqa: SIM117
        with MqttBroker(hooks=failing_hook(event)) as kit:
            publish_once(kit)
    assert str(caught.value.__cause__) == "wrong client"
    with MqttBroker(hooks=failing_hook(event), allow_hook_errors=True) as kit:
        publish_once(kit)


@pytest.mark.parametrize("event", ["on_connected", "on_connack"])
def test_pytest_fail_in_a_hook_fails_the_test(event, connect):
    kit = MqttBroker(hooks=failing_hook(event, lambda *_: pytest.fail("wrong client")), timeout=20)
    with pytest.raises(AssertionError, match="wrong client"), kit:
        client = paho.Client(paho.CallbackAPIVersion.VERSION2)
        client.connect(kit.host, kit.port)
        kit.wait_until(lambda: "wrong client" in failure(kit.expect, "a"))
    client.socket().close()


def test_refusal_is_not_a_hook_error():
    def refuse(*_):
        raise NotAuthorized

    with MqttBroker(hooks=failing_hook("on_connect", refuse), timeout=20) as kit:
        publish_once(kit)
        assert kit.wait_for_refusal().reason == 0x87


@pytest.mark.parametrize(
    ("payload", "right", "wrong"),
    [('{"on": 1}', {"on": 1.0}, {"on": True}), ("[false]", [False], [0]), ("true", mock.ANY, 1)],
)
def test_booleans_differ_from_numbers_in_json(kit, connect, payload, right, wrong):
    send(connect(), "a", payload)
    assert "expected" in failure(kit.expect, "a", json=wrong)
    kit.expect("a", json=right)


@pytest.mark.parametrize(
    "properties",
    [{"ContentType": "t"}, {"topic_alias": 1}, {"correlation_data": [1]}, {"user_property": ("id", "42")}],
)
def test_impossible_properties_are_an_error(kit, properties):
    for call in (kit.expect, kit.expect_none):
        with pytest.raises(ProtocolError):
            call("a", properties=properties)


def test_messages_includes_what_has_arrived(kit):
    for count in range(1, 21):
        publish.single("a", hostname=kit.host, port=kit.port)
        assert len(kit.messages) == count


def test_report_names_the_cause_of_a_refusal(kit, connect):
    send(connect(protocol=paho.MQTTv311), "$aws/things/x/shadow/update", "{}")
    assert "reserved (protocol.dollar_topics)" in failure(kit.expect, "$aws/#")

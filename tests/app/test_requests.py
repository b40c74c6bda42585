"""Requests, and the answers of handlers."""

import asyncio
from dataclasses import dataclass

import aiomqtt
import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from broker import Broker, BrokerError, Permissions, RemoteBroker
from tests.app.support import ANY_PORT, application, device, receive, start_application
from tests.auth.acl.support import serving
from tests.support.peer import run_async
from tests.support.ports import free_port
from tests.support.waiting import until

FORMS = pytest.mark.parametrize("form", ["embedded", "remote"])


@dataclass
class State:
    on: bool


@FORMS
@run_async
async def test_concurrent_requests_get_their_own_answers_from_a_device(form):
    async with application(form) as (broker, app), device(broker) as pump:
        await pump.subscribe("cmd/pump", 1)
        asking = asyncio.gather(*(app.request("cmd/pump", json={"n": n}, timeout=30) for n in range(20)))
        for request in reversed([await receive(pump) for _ in range(20)]):
            assert 0 < request.properties.MessageExpiryInterval <= 30
            await pump.publish(request.properties.ResponseTopic, request.payload, retain=True)
        assert [answer.json() for answer in await asking] == [{"n": n} for n in range(20)]
        assert await broker.list_retained("$reply/#") == []


@FORMS
@run_async
async def test_mqtt_3_device_answers_on_a_topic_of_its_own(form):
    async with application(form) as (broker, app), device(broker, aiomqtt.ProtocolVersion.V311) as pump:
        await pump.subscribe("cmd/pump", 1)
        await pump.publish("pump/state", "old", qos=1, retain=True)
        assert (await app.get_retained("pump/state")).text == "old"
        assert await app.get_retained("pump/other") is None
        asking = asyncio.gather(*(app.request("cmd/pump", n, reply_topic="pump/state") for n in range(3)))
        for _ in range(3):
            await pump.publish("pump/state", (await receive(pump)).payload, qos=1, retain=True)
        assert [answer.text for answer in await asking] == ["0", "1", "2"]


@FORMS
@run_async
async def test_processes_with_one_reply_topic_get_no_answer_of_another(form):
    async with application(form) as (broker, app), RemoteBroker(broker.addresses[0]) as other:
        requests = broker.subscribe("cmd/#")
        notices = broker.subscribe("$reply/turns/#")
        first = asyncio.create_task(app.request("cmd/a", reply_topic="state", timeout=30))
        await anext(requests)
        second = asyncio.create_task(other.request("cmd/b", reply_topic="state", timeout=30))
        while b" " not in (await anext(notices)).payload:  # the objection
            pass
        await broker.publish("state", "a")
        await anext(requests)
        await broker.publish("state", "b")
        answers = await asyncio.gather(first, second, return_exceptions=True)
    for answer, expected in zip(answers, "ab", strict=True):
        assert isinstance(answer, BrokerError) or answer.text == expected  # an error on a very busy machine


@run_async
async def test_late_objection_fails_the_request():
    async with application("remote") as (broker, app):
        requests = broker.subscribe("cmd")
        notices = broker.subscribe("$reply/turns/#")
        asking = asyncio.create_task(app.request("cmd", reply_topic="state", timeout=30))
        notice = await anext(notices)
        await anext(requests)
        await broker.publish(notice.topic, b"0" * 24 + b" " + notice.payload, qos=1)
        await broker.publish("state", qos=1)
        with pytest.raises(BrokerError, match="may belong to a request of another process"):
            await asking


@run_async
async def test_login_without_reply_topics_can_still_ask(tmp_path, caplog):
    async with serving(tmp_path, "topic cmd\ntopic state\n", listen=ANY_PORT) as broker:
        broker.on("cmd", name="device")(lambda: "on")
        async with RemoteBroker(broker.addresses[0]) as app:
            assert (await app.request("cmd", reply_topic="state", timeout=30)).text == "on"
    assert "let this login use $reply/turns/#" in caplog.text


@run_async
async def test_expiry_leaves_out_the_wait_for_the_broker():
    url = f"tcp://127.0.0.1:{free_port()}"
    broker = Broker(listen=url)
    requests = broker.subscribe("cmd")
    async with RemoteBroker(url) as app:
        asking = asyncio.create_task(app.request("cmd", timeout=30.05))
        await asyncio.sleep(0.2)
        async with broker:
            request = await anext(requests)
            await broker.publish(request.properties["response_topic"])
            await asking
    assert request.properties["message_expiry_interval"] < 30


@FORMS
@run_async
async def test_request_without_an_answer_times_out(form):
    async with application(form) as (broker, app), device(broker) as pump:
        with pytest.raises(TimeoutError, match="no client or handler has subscribed to 'cmd/pump'"):
            await app.request("cmd/pump", timeout=3600)
        await pump.subscribe("cmd/pump")
        with pytest.raises(
            TimeoutError, match=r"no answer within 0\.05 s.*reply_topic=.*an ACL file.*\$reply/#"
        ):
            await app.request("cmd/pump", timeout=0.05)


@run_async
async def test_request_names_a_missing_broker():
    async with RemoteBroker(f"tcp://127.0.0.1:{free_port()}") as app:
        with pytest.raises(ConnectionError, match="could not be reached"):
            await app.request("cmd/pump", timeout=0.05)


@FORMS
@pytest.mark.parametrize(
    ("result", "payload"), [(State(True), b'{"on": true}'), ("é", "é".encode()), (False, b"false"), (0, b"0")]
)
@run_async
async def test_result_of_a_handler_answers_the_request(form, result, payload):
    async with application(form) as (_, app):
        app.on("ask", name="silent")(lambda: None)
        app.on("ask")(lambda: result)
        await start_application(app)
        answer = await app.request("ask", properties={"correlation_data": "id-7"}, timeout=30)
    assert (answer.payload, answer.properties["correlation_data"]) == (payload, b"id-7")


@pytest.mark.parametrize(
    ("response_topic", "is_answered"),
    [
        ("acme/answers", True),
        ("cmd/pump", True),
        ("announcements", False),
        ("cmd/other", False),
        ("other/pump", False),
        ("$SYS/broker/version", False),
    ],
)
@run_async
async def test_client_cannot_make_a_handler_publish_to_the_topics_of_others(response_topic, is_answered):
    broker = Broker(listen=ANY_PORT)
    broker.login(lambda user_name: Permissions(publish="acme/#", subscribe=["cmd/pump", "announcements"]))
    calls = []
    broker.on("acme/ask")(lambda: calls.append(1) or "answer")
    properties = Properties(PacketTypes.PUBLISH)
    properties.ResponseTopic = response_topic
    answers = broker.subscribe(response_topic, retained=False)
    async with broker, device(broker, username="pump") as pump:
        await pump.publish("acme/ask", qos=1, properties=properties)
        await until(lambda: calls)
    assert ("answer" in [each.text async for each in answers]) == is_answered


def copy_correlation(request):
    properties = Properties(PacketTypes.PUBLISH)
    properties.CorrelationData = request.properties.CorrelationData
    return properties


@FORMS
@run_async
async def test_answer_that_names_another_request_is_skipped(form):
    async with application(form) as (broker, app), device(broker) as pump:
        await pump.subscribe("cmd", 1)
        requests = []
        for text in "AB":
            asking = asyncio.create_task(app.request("cmd", text, reply_topic="state", timeout=60))
            requests.append(await receive(pump))
            for request in requests:  # A is answered twice
                await pump.publish("state", request.payload, qos=1, properties=copy_correlation(request))
            assert (await asking).text == text


@FORMS
@run_async
async def test_cancelled_request_keeps_its_turn_until_its_answer_comes(form):
    async with application(form) as (broker, app), device(broker, aiomqtt.ProtocolVersion.V311) as pump:
        await pump.subscribe("cmd", 1)
        first = asyncio.create_task(app.request("cmd", "A", reply_topic="state", timeout=600))
        await receive(pump)
        first.cancel()
        await asyncio.wait([first])
        with pytest.raises(TimeoutError, match="not sent"):
            await app.request("cmd", "unsent", reply_topic="state", timeout=0.3)
        second = asyncio.create_task(app.request("cmd", "B", reply_topic="state", timeout=60))
        await pump.publish("state", "A", qos=1)
        await pump.publish("state", (await receive(pump)).payload, qos=1)
        assert (await second).text == "B"


@FORMS
@run_async
async def test_lost_command_does_not_block_the_next_request(form):
    async with application(form) as (broker, app), device(broker, aiomqtt.ProtocolVersion.V311) as pump:
        await pump.subscribe("cmd", 1)
        with pytest.raises((TimeoutError, ConnectionError)):
            await app.request("cmd", "lost", reply_topic="state", timeout=0.3)
        second = asyncio.create_task(app.request("cmd", "B", reply_topic="state", timeout=60))
        while (await receive(pump)).payload != b"B":
            pass
        await pump.publish("state", "B", qos=1)
        assert (await second).text == "B"


@FORMS
@run_async
async def test_stop_ends_the_wait_for_a_late_answer(form):
    before = asyncio.all_tasks()
    async with application(form) as (broker, app):
        requests = broker.subscribe("cmd")
        asking = asyncio.create_task(app.request("cmd", reply_topic="state", timeout=600))
        await anext(requests)
        asking.cancel()
        await asyncio.wait([asking])
    await until(lambda: asyncio.all_tasks() == before)


def small_device(broker, name):
    properties = Properties(PacketTypes.CONNECT)
    properties.MaximumPacketSize = 500
    return device(broker, identifier=name, properties=properties)


@pytest.mark.parametrize("reply_topic", [None, "pump/state"])
@FORMS
@run_async
async def test_request_beyond_the_packet_size_of_a_device_says_so(form, reply_topic):
    async with application(form) as (broker, app), small_device(broker, "pump") as pump:
        await pump.subscribe("cmd/pump", 1)
        await app.publish("warm-up")
        with pytest.raises(TimeoutError, match="Maximum Packet Size") as raised:
            await app.request("cmd/pump", b"x" * 1000, timeout=1, reply_topic=reply_topic)
        if form == "embedded":
            assert "client 'pump'" in str(raised.value) and "ACL" not in str(raised.value)
            with pytest.raises(TimeoutError) as raised:  # it fits, and the device is merely silent
                await app.request("cmd/pump", "x", timeout=0.05)
            assert "Maximum Packet Size" not in str(raised.value)


@run_async
async def test_small_observer_does_not_fail_a_large_request():
    async with Broker(listen=ANY_PORT) as broker, small_device(broker, "watcher") as watcher:
        broker.on("cmd/pump")(lambda payload: len(payload))
        await watcher.subscribe("cmd/#", 1)
        assert (await broker.request("cmd/pump", b"x" * 1000, timeout=30)).text == "1000"


@run_async
async def test_request_beyond_the_packet_size_of_a_group_says_so():
    async with Broker(listen=ANY_PORT) as broker, small_device(broker, "pump") as pump:
        await pump.subscribe("$share/pumps/cmd", 1)
        with pytest.raises(TimeoutError, match=r"it was dropped: .*Maximum Packet Size"):
            await broker.request("cmd", b"x" * 1000, timeout=1)


@run_async
async def test_request_is_not_blamed_for_the_drop_of_another_message():
    async with Broker(listen=ANY_PORT) as broker, small_device(broker, "pump") as pump:
        await pump.subscribe("cmd/pump", 1)
        asking = asyncio.create_task(broker.request("cmd/pump", "on", timeout=2, reply_topic="pump/state"))
        await receive(pump)
        await broker.publish("cmd/pump", b"x" * 1000, properties={"response_topic": "pump/state"})
        with pytest.raises(TimeoutError, match=r"no answer within 2 s$"):
            await asking
        assert broker.stats.dropped["packet_too_large"] == 1

"""`{name}` is a placeholder only in a handler's topic. Elsewhere it is never literal without a word."""

import asyncio

import httpx2 as httpx
import pytest

from broker import (
    BackgroundBroker,
    BackgroundRemoteBroker,
    Broker,
    Config,
    Http,
    LiteralTopic,
    MessageLogConfig,
    Permissions,
)
from broker.config import Bridge, BridgeTopic
from broker.testing import MqttBroker
from tests.app.support import ANY_PORT, application, device, receive, start_application
from tests.support.made import hook
from tests.support.peer import run_async
from tests.support.waiting import until

ADVICE = r"placeholder only in @broker\.on.*f-string.*LiteralTopic"
GUID = "{A3F2504E-4F89-11D3-9A0C-0305E82C3301}"


@pytest.fixture(autouse=True)
def new_minute(monkeypatch):
    """All brokers of a process share the limit on these warnings."""
    monkeypatch.setattr("broker.runtime.placeholders.warnings._intervals", {})


@pytest.fixture(scope="module")
def brokers():
    with (
        BackgroundBroker(listen=ANY_PORT) as local,
        BackgroundRemoteBroker(local.addresses[0]) as remote,
        MqttBroker(timeout=0.01) as kit,
    ):
        yield {"local": local, "remote": remote, "kit": kit}


REFUSING = {
    "local.subscribe": lambda broker, topic: broker.subscribe(topic).close(),
    "local.list_retained": lambda broker, topic: broker.list_retained(topic),
    "local.subscribe_client": lambda broker, topic: broker.subscribe_client("c", topic),
    "local.may_publish": lambda broker, topic: Permissions(publish=["a", topic]),
    "local.may_subscribe": lambda broker, topic: Permissions(subscribe=topic),
    "remote.subscribe": lambda broker, topic: broker.subscribe(topic).close(),
    "kit.expect": lambda kit, topic: kit.expect(topic),
    "kit.expect_none": lambda kit, topic: kit.expect_none(topic, within=0),
    "kit.wait_for_subscription": lambda kit, topic: kit.wait_for_subscription(topic),
    "kit.publish": lambda kit, topic: kit.publish(topic),
    "kit.get_retained": lambda kit, topic: kit.get_retained(topic),
}
WARNING = {
    "local.publish": lambda broker, topic: broker.publish(topic),
    "local.send": lambda broker, topic: broker.send("c", topic),
    "local.request": lambda broker, topic: broker.request(topic),
    "local.reply_topic": lambda broker, topic: broker.request("nobody", reply_topic=topic),
    "local.response_topic": lambda broker, topic: broker.publish("t", properties={"response_topic": topic}),
    "local.get_retained": lambda broker, topic: broker.get_retained(topic),
    "local.delete_retained": lambda broker, topic: broker.delete_retained(topic),
    "local.unsubscribe_client": lambda broker, topic: broker.unsubscribe_client("c", topic),
    "local.queue": lambda broker, topic: broker.call(broker.broker.queues.publish("c", topic, "job")),
    "local.queue_reader": lambda broker, topic: broker.broker.queues.subscribe("c", topic),
    "local.stream": lambda broker, topic: broker.broker.streams.subscribe(topic),
    "local.record": lambda broker, topic: broker.call(broker.broker.streams.record(topic)),
    "remote.publish": lambda broker, topic: broker.publish(topic),
    "remote.get_retained": lambda broker, topic: broker.get_retained(topic),
}


def call(brokers, name, topic):
    try:
        (REFUSING | WARNING)[name](brokers[name.partition(".")[0]], topic)
    except (AssertionError, TimeoutError):  # nobody publishes or answers here
        assert name.endswith(("expect", "wait_for_subscription", "request", "reply_topic"))


@pytest.mark.parametrize("name", REFUSING)
def test_filter_with_a_placeholder_is_refused(brokers, name):
    with pytest.raises(ValueError, match=ADVICE):
        call(brokers, name, "alarm/{device}")


@pytest.mark.parametrize("name", WARNING)
def test_name_with_a_placeholder_is_used_with_a_warning(brokers, name, caplog):
    call(brokers, name, "alarm/{device}")
    [text] = [each.message for each in caplog.records if each.levelname == "WARNING"]
    assert "'alarm/{device}'" in text and "f-string" in text


@pytest.mark.parametrize("topic", [LiteralTopic("alarm/{device}"), f"alarm/{GUID}"])
@pytest.mark.parametrize("name", REFUSING | WARNING)
def test_braces_that_are_meant_are_accepted(brokers, name, topic, caplog):
    call(brokers, name, topic)
    assert "placeholder" not in caplog.text


@pytest.mark.parametrize(
    "level",
    ["{room}", "{rest:path}", "pump-{id}", "{self.name}", "{row['id']}", "{n:02d}", "{name!r}", "{}", "{0}",
     "${username}", "{{room}}", "{device-id}", "{küche}", "{name.lower()}", "{face}"],
)  # fmt: skip
def test_every_form_of_a_forgotten_f_is_refused(level):
    with pytest.raises(ValueError, match=ADVICE):
        Permissions(publish=f"lab/{level}/#")


@pytest.mark.parametrize(
    "level",
    [GUID, GUID.replace("-", ""), "{AA:BB:CC:DD:EE:FF}", '{"a": 1}', "{", "}{", "{a/b}", "{" * 60_000],
)
def test_other_braces_are_text(level):
    assert Permissions(publish=f"lab/{level}").publish == (f"lab/{level}",)


@pytest.mark.parametrize("form", ["embedded", "remote"])
@run_async
async def test_handler_names_and_passes_on_the_braces_of_a_client(form, caplog):
    async with application(form) as (broker, app), device(broker) as client:

        @app.on("raw/{machine}")
        async def relay(machine: str, payload: bytes):
            await app.publish(f"clean/{machine}", payload, retain=True)

        @app.on(LiteralTopic("clean/{id}/#"))
        async def literal(payload: bytes):
            await app.publish("seen", payload)

        await start_application(app)
        await client.subscribe("seen", 1)
        await client.publish("raw/other", "no", qos=1)
        await client.publish("raw/{id}", "yes", qos=1)
        assert (await receive(client)).payload == b"yes"
        assert "placeholder" not in caplog.text
        assert [each.text for each in await broker.list_retained(LiteralTopic("clean/{id}"))] == ["yes"]
        for message in await broker.list_retained("clean/#"):
            assert await broker.delete_retained(message.topic_name)


@run_async
async def test_permissions_grant_literal_braces_and_no_other_topic():
    broker = Broker(listen=ANY_PORT)
    broker.login(lambda: Permissions(publish=LiteralTopic("lab/{id}/#")))
    async with broker, broker.subscribe("lab/#") as messages, device(broker) as client:
        await client.publish("lab/7/t", "no")
        await client.publish("lab/{id}/t", "yes")
        assert (await asyncio.wait_for(anext(messages), 30)).text == "yes"


@pytest.mark.parametrize("names", [{"identifier": "{chip}"}, {"username": "{chip}"}])
@run_async
async def test_device_with_braces_in_its_name_gets_its_own_topics(names):
    broker = Broker(listen=ANY_PORT)

    @broker.login
    def login(user_name: str, client_id: str):
        return Permissions(publish=f"lab/{user_name or client_id}/#")

    async with broker, broker.subscribe("lab/#") as messages, device(broker, **names) as client:
        await client.publish("lab/{chip}/t", "yes")
        assert (await asyncio.wait_for(anext(messages), 30)).text == "yes"
        assert not await broker.subscribe_client("{other}", "cmd/{other}")
        with pytest.raises(ValueError, match=ADVICE):
            Permissions(publish="lab/{chip}/#")


def test_literal_topic_gives_a_handler_no_level():
    with pytest.raises(TypeError, match=r"LiteralTopic has no placeholders"):
        Broker().on(LiteralTopic("{site}/{device}"))(lambda device: None)


@pytest.mark.parametrize(
    ("topic", "is_warned"),
    [("rooms/*", True), ("**", True), ("rooms/<room>", True), ("rooms/:room/t", True), ("a*b/12:30", False)],
)
def test_wildcard_of_another_library_gets_a_warning(topic, is_warned, caplog):
    for use in (Broker().on, Broker().subscribe, lambda text: Permissions(publish=text)):
        caplog.clear()
        use(LiteralTopic(topic))
        assert not caplog.text
        use(topic := f"x/{topic}")
        assert ("the wildcards are + and #" in caplog.text) == is_warned


def assign_topic(client, message):
    message.topic_name = "tenant/{name}"


@pytest.mark.parametrize(
    ("events", "is_warned"),
    [
        ({"on_publish": lambda client, message: message.with_(topic="tenant/{name}")}, True),
        ({"on_publish": assign_topic}, True),
        ({"on_publish_deliver": lambda client_id, message: message.with_(topic="tenant/{name}")}, True),
        ({"on_publish": lambda client, message: message.with_(topic=f"tenant/{message.topic}")}, False),
        ({"on_publish": lambda client, message: message.with_(payload="new")}, False),
    ],
)
@run_async
async def test_hook_that_adds_a_placeholder_gets_a_warning(events, is_warned, caplog):
    async with Broker(listen=ANY_PORT, hooks=[hook(**events)]) as broker, device(broker) as client:
        await client.subscribe("#")
        await client.publish("a/{id}")
        await receive(client)
    assert ("placeholder" in caplog.text) == is_warned


def test_filter_in_a_setting_gets_a_warning(tmp_path, caplog):
    Broker(Config(message_log=MessageLogConfig(path=tmp_path, topics_out=("secret/{user}",))))
    Bridge(name="b", address="tcp://127.0.0.1:1", topics=(BridgeTopic(filter="site/{site}"),))
    assert "'secret/{user}'" in caplog.text and "'site/{site}'" in caplog.text


@run_async
async def test_admin_api_and_answers_take_braces_as_text(caplog):
    broker = Broker(Config(http=Http(listen="127.0.0.1:0")), listen=ANY_PORT)
    broker.on("ask")(lambda: "answer")
    async with broker, httpx.AsyncClient(base_url=broker.http_address + "/api/v1", trust_env=False) as http:
        assert (await http.post("/publish", json={"topic": "{a}", "payload": "1", "retain": True})).is_success
        assert (await http.get("/retained/{a}")).json()["payload"] == "1"
        assert (await http.delete("/retained/{a}")).is_success
        answers = broker.subscribe("+")
        await broker.publish("ask", properties={"response_topic": LiteralTopic("{b}")})
        await until(lambda: answers.waiting_count == 2)
    assert "placeholder" not in caplog.text


@run_async
async def test_literal_topic_reaches_readers_as_plain_text():
    """Serializers such as `yaml.safe_dump` refuse a subclass of str."""
    async with Broker(listen=[]) as broker, broker.subscribe("alarm/+") as messages:
        await broker.publish(LiteralTopic("alarm/{device}"), "on", retain=True)
        found = [await anext(messages), *await broker.list_retained()]
    assert [(type(each.topic_name), each.topic_name) for each in found] == [(str, "alarm/{device}")] * 2

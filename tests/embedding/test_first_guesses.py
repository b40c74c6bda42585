"""A wrong first guess fails with advice."""

import inspect
import re
from dataclasses import dataclass, replace
from functools import partial
from types import SimpleNamespace

import pytest

import broker as package
from broker import (
    BackgroundBroker,
    BackgroundRemoteBroker,
    Broker,
    Config,
    Http,
    Limits,
    Permissions,
    ProtocolError,
    RemoteBroker,
    TopicNameInvalid,
    Version,
)
from broker.hook.login import Login
from broker.mqtt.client import Client
from broker.testing import MqttBroker
from tests.app.support import ANY_PORT, application, device
from tests.support.made import hook
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.waiting import until, wait_until


def check_decorator_fails(broker):
    for decorator in (broker.subscribe("t"), broker.subscribe):
        with pytest.raises(TypeError, match=r"not a decorator; use @broker\.on"):
            decorator(lambda message: None)


@run_async
async def test_subscribe_as_a_decorator_advises_on():
    broker = memory_broker()
    check_decorator_fails(broker)
    async with broker:
        assert await (peer := Peer(broker)).connect("p")
        assert await peer.publish("t", qos=1) == 0x10  # the mistake has left no subscription


def test_subscribe_as_a_decorator_advises_on_in_other_brokers():
    background = BackgroundBroker(listen="tcp://127.0.0.1:0")
    check_decorator_fails(background)
    with background:
        check_decorator_fails(background)

        @run_async
        async def check_remote():
            async with RemoteBroker(background.addresses[0]) as remote:
                check_decorator_fails(remote)

        check_remote()


def test_every_attribute_of_a_public_class_can_be_read():
    exported = [getattr(package, name) for name in package.__all__]
    for owner in (Login, Client, *(each for each in exported if isinstance(each, type))):
        assert [name for name in vars(owner) if not hasattr(owner, name)] == [], owner


@pytest.mark.parametrize(
    ("mistake", "is_advised"),
    [
        (lambda client, packet: client.username, True),
        (lambda client, packet: packet.username, True),
        (lambda client, packet: Login("ada").username, True),
        (lambda client, packet: SimpleNamespace(user_name="ada").username, True),
        (lambda client, packet: setattr(client, "username", "ada"), True),
        (lambda client, packet: client.certificate.username, False),
        (lambda client, packet: client.name, False),
    ],
)
@run_async
async def test_log_of_a_hook_advises_user_name(mistake, is_advised, caplog):
    async with memory_broker(hooks=[hook(on_connect=mistake)]) as broker:
        assert (await Peer(broker).connect("c")).reason_code == 0x83
    assert ("use user_name" in caplog.text) == is_advised


@run_async
async def test_log_of_a_login_advises_user_name(caplog):
    broker = memory_broker()
    broker.login(lambda client: client.username)
    async with broker:
        await Peer(broker).connect("c")
    assert "use user_name" in caplog.text


@pytest.mark.parametrize("kind", ["handler", "callback"])
def test_log_of_a_subscriber_advises_user_name(kind, caplog):
    with BackgroundBroker(listen="memory:") as broker:
        register = broker.on("t", attempts=1) if kind == "handler" else partial(broker.subscribe, "t")
        register(lambda message: message.username)
        broker.publish("t")
        wait_until(lambda: "use user_name" in caplog.text, "the log has no advice")


@pytest.mark.parametrize("kind", ["handler", "callback"])
def test_subscriber_survives_an_object_that_cannot_be_inspected(kind):
    class Row:
        __slots__ = ()

        def __getattr__(self, name):
            raise (AttributeError if name == "username" else KeyError)(name)

    seen = []
    with BackgroundBroker(listen="memory:") as broker:
        register = broker.on("t", attempts=1) if kind == "handler" else partial(broker.subscribe, "t")
        register(lambda message: seen.append(message.text or Row().username))
        broker.publish("t")
        broker.publish("t", "next")
        wait_until(lambda: seen == ["next"], "the next message is not handled")


@pytest.mark.parametrize(("version", "refusal"), [(Version.MQTT_5, 0x87), (Version(4), 0x80)])
@run_async
async def test_true_from_on_subscribe_grants_the_request_as_other_hooks_leave_it(version, refusal):
    hooks = [
        hook(on_subscribe=lambda client, request: replace(request, qos=1)),
        hook(on_subscribe=lambda client, request: request.topic_filter.startswith("own/")),
        hook(on_subscribe=lambda client, request: request.topic_filter != "own/secret"),
    ]
    async with memory_broker(hooks=hooks) as broker:
        await (peer := Peer(broker, version)).connect("c")
        suback = await peer.subscribe("own/a", "other", "own/secret", qos=2)
    assert list(suback.reason_codes) == [1, refusal, refusal]


def test_subclass_can_have_a_username():
    @dataclass(kw_only=True)
    class Account(Login):
        username: str

    assert Account("a", username="b").username == "b"
    assert "username" in dir(Account("a", username="b"))
    with pytest.raises(TypeError, match="username"):
        Account("a")


@pytest.mark.parametrize("form", ["embedded", "remote"])
@run_async
async def test_awaited_subscribe_shows_the_right_form(form):
    async with application(form) as (broker, app):
        with pytest.raises(TypeError, match=r"not awaited; write `async with broker\.subscribe"):
            await app.subscribe("t")
        await until(lambda: not broker.clients)
        assert await broker.publish("t") == 0x10  # the mistake has left no subscription


@pytest.mark.parametrize(
    ("keyword", "advice"),
    [
        ({"expiry": 60}, 'write properties={"message_expiry_interval": SECONDS}'),
        ({"ttl": 60}, 'write properties={"message_expiry_interval": SECONDS}'),
        ({"content_type": "a/b"}, 'write properties={"content_type": ...}'),
        ({"user_properties": {}}, 'write properties={"user_property": {"key": "value"}}'),
        ({"retained": True}, "topic_name, payload, json, "),
    ],
)
def test_unknown_argument_of_a_message_names_the_right_form(keyword, advice):
    with (
        BackgroundBroker(listen=ANY_PORT) as local,
        BackgroundRemoteBroker(local.addresses[0]) as remote,
        MqttBroker() as kit,
        local.subscribe("t") as messages,
    ):
        calls = [local.publish, local.request, local.broker.publish_blocking, partial(local.send, "c")]
        for call in (*calls, remote.publish, remote.request, remote.broker.publish_blocking, kit.publish):
            with pytest.raises(TypeError, match=re.escape(advice)):
                call("t", "x", **keyword)
        assert messages.get(timeout=0) is None


def test_calls_with_advice_are_still_coroutine_functions():
    """Schedulers and web frameworks would otherwise run them in a thread, and never await them."""
    for method in (Broker.publish, Broker.send, Broker.request, RemoteBroker.publish, RemoteBroker.request):
        assert inspect.iscoroutinefunction(method)


@pytest.mark.parametrize(
    ("guess", "advice"),
    [
        (lambda: Broker(users={"ann": "secret"}), "@broker.login"),
        (lambda: BackgroundBroker(passwords={}), "@broker.login"),
        (lambda: Broker(http=9883), 'Broker(Config(http=Http(listen="127.0.0.1:9883")))'),
        (lambda: BackgroundBroker(http_port=9883), "Config(http=Http("),
        (lambda: Broker(limits={}), "Broker(Config(limits=Limits(...)))"),
        (lambda: Broker(certfile="a.pem"), "Config(tls=Tls(certificate="),
        (lambda: Broker(db="a.db"), "It takes config, hooks, host, port, listen, store"),
        (lambda: RemoteBroker(host="localhost"), "It takes address, user_name, password"),
        (lambda: BackgroundRemoteBroker(username="ann"), "It takes address, user_name, password"),
        (lambda: Http(port=9883), "It takes listen, "),
        (lambda: Config(max_connections=2), "Config(capacity=Capacity(maximum_connections=...))"),
        (lambda: Limits(max_connections=2), "Config(capacity=Capacity(maximum_connections=...))"),
        (lambda: Broker(max_connections=2), "Config(capacity=Capacity(maximum_connections=...))"),
        (lambda: BackgroundBroker().subscribe("a", timeout=1), "get(timeout=SECONDS)"),
        (lambda: Config(max_packet_size=2), "Config(limits=Limits(maximum_packet_size=...))"),
        (lambda: Broker(max_packet_size=2), "Config(limits=Limits(...))"),
        (lambda: Config(password_file="a"), "Config(auth=Auth(password_file=...))"),
        (lambda: Broker().subscribe(["a", "b"]), "subscribe to each filter"),
        (lambda: Broker().on("a")(lambda celsius, humidity: None), "take one dict, dataclass"),
        (lambda: Permissions(read="a"), "It takes publish and subscribe"),
        (lambda: Broker().on("a", qos=1), "It takes topic, name, concurrency"),
        (lambda: Broker().subscribe("a", callback=print), "@broker.on"),
        (lambda: MqttBroker().expect("a", timeout=1), "write within="),
        (lambda: MqttBroker().expect_none("a", timeout=1), "write within="),
        (lambda: MqttBroker().wait_for_subscription("a", timeout=1), "write within="),
        (lambda: Broker().retained, "delete_retained, get_retained or list_retained"),
        (lambda: Broker().connected_clients, "clients"),
        (lambda: Broker().kick, "disconnect"),
        (lambda: Broker().port, "addresses"),
        (lambda: Broker().every, "async with broker:"),
        (lambda: Broker().on_startup, "async with broker:"),
        (lambda: Broker().on_message, "@broker.on"),
        (lambda: Broker().on_connect, "Broker(hooks=[...])"),
        (lambda: BackgroundBroker().publish_sync, "Did you mean publish"),
        (lambda: BackgroundBroker().queues, "broker.broker.queues"),
        (lambda: Broker(hooks=[hook(on_startup=lambda: None)]), "Did you mean init?"),
    ],
)
def test_guess_names_the_right_form(guess, advice):
    with pytest.raises((TypeError, AttributeError), match=re.escape(advice)):
        guess()


def test_advice_hides_no_error_of_a_subclass():
    class Mine(Broker):
        @property
        def size(self):
            return "".missing

    with pytest.raises(AttributeError, match="'str' object has no attribute 'missing'"):
        _ = Mine().size


@run_async
async def test_background_broker_lists_its_clients():
    with BackgroundBroker(listen=ANY_PORT) as broker:
        async with device(broker, identifier="pump") as pump:
            await pump.publish("t", qos=1)
            clients = broker.clients
        await until(lambda: not broker.clients)
        assert clients["pump"].host == "127.0.0.1"
        assert list(clients) == ["pump"]  # a copy, so another thread can iterate over it
        assert broker.stats.publish_received == 1


def test_log_says_how_a_handler_gets_the_whole_message(caplog):
    with BackgroundBroker(listen="memory:") as broker:
        broker.on("t", attempts=1)(lambda msg: msg.topic)
        broker.publish("t")
        wait_until(lambda: "annotated as Message" in caplog.text, "the log has no advice")


@pytest.mark.parametrize(
    "is_allowed", [lambda each: each != "secret/#", lambda each: each not in ["secret/#"]]
)
@run_async
async def test_request_that_is_compared_with_text_refuses_that_filter(is_allowed):
    async with memory_broker(hooks=[hook(on_subscribe=lambda client, wish: is_allowed(wish))]) as broker:
        await (peer := Peer(broker)).connect("c")
        suback = await peer.subscribe("secret/#", "$share/g/secret/#", "open/#", qos=1)
    assert list(suback.reason_codes) == [0x87, 0x87, 1]


@run_async
async def test_unknown_property_names_the_known_ones():
    with pytest.raises(ProtocolError, match=r"use .*user_property"):
        await Broker().publish("t", properties={"user_properties": {"a": "b"}})


@run_async
async def test_forgotten_await_in_a_test_is_reported_at_its_line():
    with pytest.raises(AssertionError, match=rf"publish\(\) at {re.escape(__file__)}:"):
        async with MqttBroker() as kit:
            kit.publish("t")


def test_plain_handler_publishes_in_the_same_way_on_a_background_broker(caplog):
    with BackgroundBroker(listen=ANY_PORT) as local, BackgroundRemoteBroker(local.addresses[0]) as remote:
        local.on("a")(lambda: local.publish_blocking("b"))
        remote.on("b")(lambda: remote.publish_blocking("c", "done"))

        @local.on("a", attempts=1)
        async def awaits():
            await local.publish("never")

        with local.subscribe("c") as messages:
            local.publish("a")
            assert messages.get(timeout=30).text == "done"
        wait_until(lambda: "await broker.broker.publish" in caplog.text, "the log has no advice")


@run_async
async def test_filter_for_a_retained_message_names_the_call_that_takes_one():
    for call in (Broker().get_retained, Broker().delete_retained):
        with pytest.raises(TopicNameInvalid, match="list_retained"):
            await call("settings/#")


@run_async
async def test_on_subscribe_without_a_result_is_told_what_to_return(caplog):
    async with memory_broker(hooks=[hook(on_subscribe=lambda client, request: None)]) as broker:
        await (peer := Peer(broker)).connect("c")
        await peer.subscribe("t")
    assert "return True to allow" in caplog.text

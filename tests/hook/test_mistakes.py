"""A mistake in a hook never grants access silently."""

import functools
from contextlib import nullcontext
from unittest.mock import AsyncMock, MagicMock, patch

import pytest

from broker import (
    BackgroundBroker,
    Broker,
    Capacity,
    Config,
    Dedup,
    HookBase,
    LoginHook,
    NotAuthorized,
    Protocol,
    ReasonCode,
    RemoteBroker,
)
from broker.errors import QuotaExceeded
from broker.packet.packets import Puback, Publish, Will
from tests.hook.triggers import STYLES, in_style, trigger
from tests.support.made import NEVER_WAITS, hangs, hook
from tests.support.peer import Peer, memory_broker, run_async

AUTHORIZING = [
    *("on_connect", "on_auth", "on_subscribe", "on_unsubscribe", "may_publish"),
    *("on_publish", "on_publish_received", "on_accepted", "on_taken"),
]
REFUSALS = [
    (False, 0x87),
    (NotAuthorized("no"), 0x87),
    (NotAuthorized, 0x87),
    (PermissionError("no"), 0x87),
    (ReasonCode.UNSPECIFIED_ERROR, 0x80),
]


def mistakes_in(*hooks):
    """Return the mistakes for which a broker refuses these hooks."""
    try:
        Broker(hooks=hooks)
    except TypeError as error:
        return str(error).splitlines()
    return []


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "broker.hook"]


@pytest.mark.parametrize("event", AUTHORIZING)
@pytest.mark.parametrize(("result", "code"), REFUSALS, ids=repr)
@run_async
async def test_returned_refusal_refuses(event, result, code):
    for style in ["function"] if event in NEVER_WAITS else STYLES:
        async with memory_broker(hooks=[hook(**{event: in_style(style, lambda *_: result)})]) as broker:
            assert await trigger(broker, event) == code, style


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("fast_lane", [True, False])
@run_async
async def test_both_lanes_give_the_same_verdicts(style, fast_lane):
    verdicts = [True, False, None, QuotaExceeded(), ReasonCode.SUCCESS]
    judge = hook(on_publish=in_style(style, lambda client, message: verdicts[message.payload[0]]))
    async with memory_broker(Config(capacity=Capacity(fast_lane=fast_lane)), hooks=[judge]) as broker:
        subscriber, publisher = Peer(broker), Peer(broker)
        await subscriber.connect("s")
        await subscriber.subscribe("t")
        await publisher.connect("p")
        for qos in (0, 1):
            publisher.send(*(Publish("t", bytes([n]), qos, packet_id=qos * (n + 1)) for n in range(5)))
            assert [(await subscriber.expect(Publish)).payload[0] for _ in range(3)] == [0, 2, 4]
        assert [(await publisher.expect(Puback)).reason_code for _ in range(5)] == [0, 0x87, 0, 0x97, 0]


@run_async
async def test_false_refuses_a_will_at_connect():
    config = Config(protocol=Protocol(authorize_will="connect"))
    async with memory_broker(config, hooks=[hook(on_publish=lambda *_: False)]) as broker:
        assert (await Peer(broker).connect("c", will=Will("w", b"x"))).reason_code == 0x87


@pytest.mark.parametrize("event", ["on_connect", "on_publish", "on_unsubscribe", "on_accepted"])
@pytest.mark.parametrize("result", ["secret", b"secret", {"secret": 1}, 1, 135], ids=repr)
@run_async
async def test_result_that_is_no_verdict_refuses_and_is_logged_once(event, result, caplog):
    async with memory_broker(hooks=[hook(**{event: lambda *_: result})]) as broker:
        for _ in range(2):
            assert await trigger(broker, event) == 0x83
    assert len(warnings_in(caplog)) == 1
    assert "secret" not in caplog.text


@pytest.mark.parametrize(
    ("event", "handler", "delivered", "advice"),
    [
        ("can_read", lambda *_: None, False, "return True or False"),
        ("on_connected", lambda *_: False, True, "cannot refuse"),
    ],
)
@run_async
async def test_misplaced_result_is_explained_once(event, handler, delivered, advice, caplog):
    async with memory_broker(hooks=[hook(**{event: handler})]) as broker:
        subscriber = Peer(broker)
        await subscriber.connect("s")
        await subscriber.subscribe("t")
        for _ in range(2):
            await trigger(broker, event)
            if delivered:
                assert (await subscriber.expect(Publish)).payload == b"original"
        await subscriber.expect_nothing()
    [warning] = warnings_in(caplog)
    assert f"Made.{event}" in warning and advice in warning


@pytest.mark.parametrize(
    ("name", "event"),
    [
        ("on_conect", "on_connect"),
        ("onConnect", "on_connect"),
        ("may_subscribe", "on_subscribe"),
        ("on_message", "on_publish"),
        ("authenticate", "on_connect"),
        ("can_publish", "may_publish"),
        ("may_read", "can_read"),
    ],
)
def test_misnamed_method_is_reported_with_the_nearest_event(name, event):
    [mistake] = mistakes_in(hook(**{name: hangs}))
    assert f"Made.{name}" in mistake and f"Did you mean {event}?" in mistake


def test_advice_for_a_misnamed_method_shows_the_parameters():
    [mistake] = mistakes_in(hook(on_disconnected=hangs))
    assert "async def on_disconnect(self, client, reason, text)" in mistake


def test_method_of_another_framework_only_draws_a_warning(caplog):
    class ChatBot:
        def on_message(self, text): ...

    class Relay(HookBase, ChatBot): ...

    assert mistakes_in(Relay()) == []
    assert "Relay.on_message is not a hook event" in caplog.text


@pytest.mark.parametrize(
    ("source", "advice"),
    [
        ("def on_publish(self, client, message):\n  if client.local: return True", "both allow"),
        ("async def on_connect(self, client, packet):\n  if await f(): return True", "both allow"),
        ("async def on_connected(self, client):\n  if client.local: return False", "use on_connect"),
        ("def on_publish(self, c, m):\n  if m.topic.startswith('a/'): return True", "both allow"),
        ("def on_connect(self, c, p):\n  user = f(c)\n  if user and user.key: return True", "both allow"),
        ("def on_publish(self, c, m):\n  for each in f():\n    if each: return True", "both allow"),
        ("def on_publish(self, c, m):\n  a, _ = f(m)\n  if a: return True\n  return None", "both allow"),
        ("def on_subscribed(self, *arguments): return False", "use on_subscribe"),
        ("def on_publish(self, client, message):\n  if client.local: return False", None),
        ("def on_publish(self, client, message):\n  print(message)\n  return True", None),
        ("def on_publish(self, client, m):\n  if m.qos: return True\n  if m.retain: raise OSError", None),
        ("def on_publish(self, client, m):\n  if m.qos: return m.retain or True", None),
        ("def on_connected(self, client): return client.local", None),
    ],
)
def test_method_that_cannot_refuse_as_meant_is_an_error(source, advice):
    names = dict(globals())
    exec(f"class Guard(HookBase):\n {source}", names)
    assert [advice in each for each in mistakes_in(names["Guard"]())] == ([True] if advice else [])


@pytest.mark.parametrize(
    "otherwise",
    [
        "self._check(message)",
        "await self._check(message)",
        "message.qos and self._check(message)",
        "reading = json.loads(message.payload)",
        "self.allowed[client.client_id]",
        "self.count += 1",
        "self.latest[message.topic] = message",
        "del self.pending[message.topic]",
        "global count; count += 1",
    ],
)
def test_early_return_before_other_work_only_draws_a_warning(otherwise, caplog):
    names = dict(globals())
    body = f"  if client.local: return True\n  {otherwise}"
    exec(f"class Guard(HookBase):\n async def on_publish(self, client, message):\n{body}", names)
    assert mistakes_in(names["Guard"]()) == []
    assert ["both allow" in each for each in warnings_in(caplog)] == [True]


def test_decorator_may_give_a_result_its_meaning():
    def must_allow(method):
        return functools.wraps(method)(lambda *arguments: bool(method(*arguments)))

    class Guard(HookBase):
        @must_allow
        def on_publish(self, client, message):
            if client.local:
                return True
            return None

    assert mistakes_in(Guard()) == []


class Login(HookBase):
    async def on_connect(self, client, packet):
        return self.authenticate(packet.password)

    def authenticate(self, password):
        return password == b"right"

    def reload(self): ...

    def disconnect(self): ...


def test_helpers_and_decorators_are_not_reported(caplog):
    def with_database(method):
        return functools.wraps(method)(lambda self, *args: method(self, "database", *args))

    class Decorated(HookBase):
        @with_database
        def on_publish(self, database, client, message): ...

    Broker(hooks=[Login(), Decorated(), Dedup()])
    assert warnings_in(caplog) == []


def passes_through(method):
    return functools.wraps(method)(lambda *args: method(*args))


@pytest.mark.parametrize(
    ("source", "advice"),
    [
        ("def on_subscribe(self, client, topic): return topic != 'keys'", "topic.plain_filter"),
        ("def on_subscribe(self, client, topic_filter): return topic_filter != 'k'", "filter.plain_filter"),
        ("async def on_publish(self, client, topic): return topic not in ('keys',)", "topic.topic_name"),
        ("@passes_through\n def on_publish(self, client, topic): return topic != 'keys'", "topic.topic_name"),
        ("@staticmethod\n def on_publish(client, topic_name): return topic_name != 'k'", "name.topic_name"),
        ("def on_publish_received(self, client, topic): return topic != 'k' and topic", "topic.topic_name"),
        ("def on_publish_deliver(self, client_id, topic): return topic != 'k' and topic", "topic.topic_name"),
        ("def on_subscribe(self, client, topic): return topic.topic_filter != 'keys'", None),
        ("def on_publish(self, client, topic): return all(topic.topic != each for each in 'ab')", None),
        ("def on_publish(self, client, message): return len(message.payload) < 9", None),
        ("def on_publish(self, *arguments): return True", None),
        ("on_publish = staticmethod(functools.partial(lambda *_: True))", None),
        ("def may_publish(self, client, topic): return topic != 'keys'", None),
        ("def on_unsubscribe(self, client, topic): return topic != 'keys'", None),
    ],
)
def test_object_that_is_taken_for_a_topic_is_reported(source, advice):
    names = dict(globals())
    exec(f"class Guard(HookBase):\n {source}", names)
    assert [advice in each for each in mistakes_in(names["Guard"]())] == ([True] if advice else [])


class Opaque:
    """A callable whose `__code__` is no code, like that of a remote procedure's proxy."""

    __code__ = "remote"

    def __call__(self, *arguments): ...


@pytest.mark.parametrize("event", ["on_publish", "on_publish_received", "on_subscribe", "on_auth"])
@pytest.mark.parametrize("kind", [AsyncMock, MagicMock, Opaque])
def test_method_that_cannot_be_inspected_hides_no_mistake(kind, event):
    assert mistakes_in(subclass(**{event: kind()})) == []
    [mistake] = mistakes_in(subclass(**{event: kind(), "on_publsh": lambda self, client, message: None}))
    assert "Did you mean on_publish?" in mistake


@run_async
async def test_mocked_method_is_called():
    class Audit(HookBase):
        async def on_publish(self, client, message): ...

    with patch.object(Audit, "on_publish", return_value=False):
        async with memory_broker(hooks=[Audit()]) as broker:
            peer = Peer(broker)
            await peer.connect()
            assert await peer.publish("a", qos=1) == 0x87


@pytest.mark.parametrize("make", [Broker, BackgroundBroker, lambda: RemoteBroker("tcp://127.0.0.1:1")])
@pytest.mark.parametrize(
    ("name", "value", "is_refused"),
    [
        ("on_publish", print, True),
        ("on_message", print, True),
        ("authenticate", print, True),
        ("login", print, True),
        ("hooks", [HookBase()], True),
        ("on_duty", "ann", False),
        ("author", print, False),
    ],
)
def test_assigned_callback_is_refused(make, name, value, is_refused):
    with pytest.raises(AttributeError, match="never uses") if is_refused else nullcontext():
        setattr(make(), name, value)


def test_subclass_of_the_broker_can_have_callbacks():
    class Gateway(Broker): ...

    Gateway().on_alarm = print


def test_handlers_that_override_nothing_are_reported():
    class Mixin:
        def on_connect(self, client, packet): ...

    class WrongOrder(HookBase, Mixin): ...

    mistaken = WrongOrder()
    mistaken.on_publish = hangs
    text = " ".join(mistakes_in(mistaken))
    assert "list Mixin before HookBase" in text
    assert "on_publish is never called, because it is set on the instance" in text


def subclass(**methods):
    return type("Acl", (HookBase,), methods)()


@pytest.mark.parametrize(
    ("name", "method", "warns"),
    [
        ("on_authenticate", lambda self, client, username, password: None, True),
        ("on_auth", lambda self, client, username, password: None, True),
        ("on_auth", lambda self, client, user, secret: None, True),
        ("on_auth", lambda self, client_id, name, passwd: None, True),
        ("on_auth", staticmethod(lambda client, user, secret: None), True),
        ("on_auth", lambda self, client, method, password: None, False),
        ("on_auth", lambda self, user, mechanism, user_data: None, False),
        ("on_auth", lambda *arguments: None, False),
    ],
)
def test_password_check_that_is_never_called_leads_to_the_login_function(name, method, warns):
    class Base(HookBase):
        def on_auth(self, client, method, data): ...

    mistakes = mistakes_in(type("Auth", (Base,), {name: method})())
    assert ["@broker.login" in text for text in mistakes] == [True] * warns


@pytest.mark.parametrize("name", ["on_authenticate", "on_login", "authenticate", "check_password"])
def test_password_check_is_led_to_the_login_function_before_on_connect(name):
    """In `on_connect`, `USERS.get(packet.user_name) == packet.password` admits strangers."""
    [mistake] = mistakes_in(subclass(**{name: lambda self, client, username, password: None}))
    assert mistake.index("@broker.login") < mistake.index("on_connect")


def test_on_auth_that_on_connect_calls_is_not_reported(caplog):
    class Auth(HookBase):
        def on_connect(self, client, packet):
            return self.on_auth(client, packet.user_name, packet.password)

        def on_auth(self, client, user_name, password): ...

    Broker(hooks=[Auth()])
    assert warnings_in(caplog) == []


@pytest.mark.parametrize(
    ("hooks", "text"),
    [
        ([Login], "hooks=[Login()], got the class Login"),
        (Login, "as in hooks=[Login()]"),
        ([hangs], "instances of HookBase subclasses"),
        ([subclass(can_read=hangs)], "Acl.can_read cannot be async"),
        ([subclass(on_connect=lambda self, client: None)], "def on_connect(self, client, packet)"),
        ([subclass(on_connect=lambda: None)], "Acl.on_connect has the wrong parameters"),
        ([subclass(on_connect=lambda *_: (yield))], "Acl.on_connect cannot use yield"),
        ([subclass(on_connect=None)], "Acl.on_connect is not callable"),
        ([subclass(init=lambda self: None)], "def init(self, broker)"),
        ([subclass(stop=lambda self, broker: None)], "def stop(self)"),
    ],
)
def test_hook_that_can_never_work_is_an_error(hooks, text):
    with pytest.raises(TypeError) as caught:
        Broker(hooks=hooks)
    assert text in str(caught.value)


@run_async
async def test_single_hook_needs_no_list():
    async with memory_broker(hooks=Login()) as broker:
        assert (await Peer(broker).connect(password=b"wrong")).reason_code == 0x87
        assert (await Peer(broker).connect(password=b"right")).reason_code == 0


VERDICT_EVENTS = ["on_connect", "on_unsubscribe", "on_publish"]


@pytest.mark.parametrize("event", VERDICT_EVENTS)
@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("inner_style", STYLES[1:])
@run_async
async def test_forgotten_await_is_awaited(event, style, inner_style):
    for verdict in (True, False):
        verify = in_style(inner_style, lambda *_, verdict=verdict: verdict)
        async with memory_broker(hooks=[hook(**{event: in_style(style, verify)})]) as broker:
            assert (await trigger(broker, event) == 0x87) is not verdict


@pytest.mark.parametrize("event", [*VERDICT_EVENTS, "on_accepted"])
@pytest.mark.parametrize("result", [0, b"", "", []], ids=repr)
@run_async
async def test_false_value_refuses(event, result):
    async with memory_broker(hooks=[hook(**{event: lambda *_: result})]) as broker:
        assert await trigger(broker, event) == 0x87


@pytest.mark.parametrize(
    ("event", "results", "warns"),
    [
        ("on_connect", [None, True, None, True], True),
        ("on_connect", [False, None], True),
        ("on_connect", [None, NotAuthorized("no"), None], False),
        ("on_connect", [True, False], False),
        ("on_publish", [None, None, True, None], True),
        ("on_publish", [True, None], True),
        ("on_publish", [None, False, None], False),
    ],
)
@run_async
async def test_none_beside_verdicts_is_warned_about_once(event, results, warns, caplog):
    remaining = iter(results)
    async with memory_broker(hooks=[hook(**{event: lambda *_: next(remaining)})]) as broker:
        for _ in results:
            await trigger(broker, event)
    assert ["None allows" in text for text in warnings_in(caplog)] == [True] * warns


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize(
    ("result", "code"),
    [(True, 0), *((each, 0x87) for each in (False, None, b"", 1, "ann")), (QuotaExceeded("full"), 0x97)],
    ids=repr,
)
@run_async
async def test_only_true_admits_in_a_login_hook(style, result, code, caplog):
    login = type("Login", (LoginHook,), {"authenticate": in_style(style, lambda *_: result)})
    async with memory_broker(hooks=[login()]) as broker:
        assert await trigger(broker, "on_connect") == code
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("name", ["authentcate", "on_connect"])
def test_login_hook_without_authenticate_is_an_error(name):
    with pytest.raises(TypeError, match="authenticate"):
        type("Login", (LoginHook,), {name: lambda *_: True})()


def test_login_hook_with_the_wrong_parameters_stops_the_start():
    class Login(LoginHook):
        def authenticate(self, client):
            return True

    with pytest.raises(TypeError, match="authenticate has the wrong parameters"):
        Broker(hooks=[Login()])

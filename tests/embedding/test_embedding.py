"""Embedding calls work, or fail at once with a clear message."""

import asyncio
import threading
import time
from pathlib import Path

import pytest

import broker as package
from broker import Broker, BrokerError, Capacity, Config, HookBase, MessageLog, NotAuthorized
from broker.config import sections
from broker.packet.packets import Connect, Disconnect, Publish
from tests.support.broker_scenes import hangs, others
from tests.support.peer import Peer, run_async
from tests.support.waiting import until
from tests.support.wire import turns

ANY_PORT = "tcp://127.0.0.1:0"


class Login(HookBase):
    def on_connect(self, client, packet):
        raise NotAuthorized("closed")


def durable(folder):
    return Broker(listen=ANY_PORT, store=folder / "b.db", hooks=MessageLog(folder / "log"))


async def assert_unlocked(folder):
    async with durable(folder) as successor:
        assert successor.addresses


# ---- arguments


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: Broker({"listen": []}), "config must be a Config.*got dict"),
        (lambda: Broker([Login()]), r"pass hooks as hooks=\["),
        (lambda: Broker(Config), "got the class Config"),
        (lambda: Broker(ANY_PORT), r"Broker\(listen="),
        (lambda: Broker("missing.toml"), "missing.toml"),
        (lambda: Broker(hooks=[Login]), r"instance.* HookBase subclass.*hooks=\[Login\(\)\]"),
        (lambda: Broker(hooks=Login), r"hooks=\[Login\(\)\]"),
        (lambda: Broker(hooks=[print]), "hooks.*HookBase"),
        (lambda: Broker(listen=1883), "listen must be"),
        (lambda: Broker(store=True), "store must be"),
        (lambda: Broker(clock=0.0), "clock must be"),
        (lambda: MessageLog(None), "path"),
        (lambda: Broker().subscribe(["a", "b"]), "topic_filter must be"),
        (lambda: Broker().subscribe("a", qos=3), "qos must be"),
        (lambda: Broker().subscribe("a", maximum=None), "maximum must be"),
        (lambda: asyncio.run(Broker().publish(b"a")), "topic_name must be"),
        (lambda: asyncio.run(Broker().publish("a", properties=[1])), "properties must be"),
        (lambda: asyncio.run(Broker().disconnect("c", "goodbye")), "reason must be"),
    ],
)
def test_error_names_the_argument(call, message):
    with pytest.raises((TypeError, BrokerError), match=message):
        call()


@run_async
async def test_single_hook_needs_no_list():
    async with Broker(listen="memory:", hooks=Login()) as broker:
        assert (await Peer(broker).connect("c")).reason_code == 0x87


@pytest.mark.parametrize("kind", [str, Path])
@run_async
async def test_paths_expand_the_home_folder(kind, tmp_path, monkeypatch):
    home = tmp_path / "home"
    home.mkdir()
    (home / "b.toml").write_text('listen = ["memory:"]')
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(tmp_path)
    async with Broker(kind("~/b.toml"), store=kind("~/b.db"), hooks=MessageLog(kind("~/log"))) as broker:
        assert broker.addresses == ["memory:"]
    assert (home / "b.db").is_file() and (home / "log" / "v1").is_dir()
    assert list(tmp_path.iterdir()) == [home]


@run_async
async def test_hook_named_in_the_file_is_loaded(tmp_path):
    (tmp_path / "b.toml").write_text(f'hooks = ["{__name__}:Login"]')
    async with Broker(tmp_path / "b.toml", listen="memory:") as broker:
        assert (await Peer(broker).connect("c")).reason_code == 0x87


def test_every_section_is_exported():
    exported = [getattr(package, name) for name in package.__all__]
    assert [name for name in sections() if type(getattr(Config(), name)) not in exported] == []


# ---- stopping


@pytest.mark.parametrize("how", ["stop", "request_stop", "cancel", "cancel repeatedly"])
@run_async
async def test_stop_at_any_point_of_the_start_releases_everything(how, tmp_path):
    for pauses in ([], [0], [0.002], [0.005] * 3, [0.005] * 8):
        broker = durable(tmp_path)
        serving = asyncio.create_task(broker.serve())
        for seconds in pauses:
            await asyncio.sleep(seconds)
        if how == "stop":
            await broker.stop()
            assert broker.addresses == []
        elif how == "request_stop":
            broker.request_stop()
        else:
            while serving.cancel() and how == "cancel repeatedly":
                await asyncio.sleep(0.001)
        await asyncio.wait([serving])
        assert serving.cancelled() if "cancel" in how else serving.result() is None
        assert broker.addresses == [] and not others()
    await assert_unlocked(tmp_path)


def test_loop_that_closes_during_the_stop_releases_the_locks(tmp_path):
    async def main(pauses):
        broker = durable(tmp_path)
        await broker.start()
        serving = asyncio.create_task(broker.serve())
        await turns()
        broker.request_stop()
        for _ in range(pauses):
            await asyncio.sleep(0.001 if pauses > 3 else 0)
        return serving

    for pauses in range(12):
        asyncio.run(main(pauses))
    asyncio.run(assert_unlocked(tmp_path))


@run_async
async def test_stop_interrupts_a_start_that_hangs():
    hook = hangs("init")
    broker = Broker(Config(capacity=Capacity(grace_time=0.01)), listen=ANY_PORT, hooks=hook)
    serving = asyncio.create_task(broker.serve())
    await hook.entered.wait()
    await broker.stop()
    await serving
    assert broker.addresses == [] and not others()


@pytest.mark.parametrize("event", ["init", "on_connect", "on_publish", "on_disconnect"])
@run_async
async def test_hook_can_stop_the_broker(event):
    async def stop_broker(*_):
        await broker.stop()

    hook = type("Stopper", (HookBase,), {event: stop_broker})()
    broker = Broker(Config(capacity=Capacity(grace_time=0.01)), listen="memory:", hooks=hook)
    serving = asyncio.create_task(broker.serve())
    if event != "init":
        await until(lambda: broker.addresses)
        peer = Peer(broker)
        for packet in (Connect("c"), Publish("a", b"x"), Disconnect()):
            peer.send(packet)
    await serving
    assert broker.addresses == []


def test_run_honors_an_earlier_stop_request():
    broker = Broker(listen=ANY_PORT)
    broker.request_stop()
    broker.run()
    assert broker.addresses == []


@run_async
async def test_run_in_a_coroutine_points_to_serve():
    with pytest.raises(BrokerError, match=r"await broker\.serve"):
        Broker(listen=ANY_PORT).run()


# ---- subscriptions


@run_async
async def test_anext_survives_a_timeout_and_serves_several_readers():
    async with Broker(listen="memory:") as broker:
        messages = broker.subscribe("a")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(messages), 0.001)
        readers = asyncio.gather(*(anext(messages) for _ in range(2)))
        await turns()
        await broker.publish("a", "1")
        await broker.publish("a", "2")
        assert [message.payload for message in await readers] == [b"1", b"2"]
    assert await anext(messages, None) is None


@pytest.mark.parametrize("published", [0, 1, 2])
@run_async
async def test_subscription_limits_the_qos(published):
    async with Broker(listen="memory:") as broker:
        live = [broker.subscribe("a", qos=qos) for qos in range(3)]
        await broker.publish("a", "x", qos=published, retain=True)
        retained = [broker.subscribe("a", qos=qos) for qos in range(3)]
        for group in (live, retained):
            assert [(await anext(each)).qos for each in group] == [0, min(1, published), published]


# ---- threads


@pytest.fixture
def threaded(tmp_path, monkeypatch):
    """A broker in another thread. Debug mode makes asyncio reject calls from the wrong thread."""
    monkeypatch.setenv("PYTHONASYNCIODEBUG", "1")
    broker = durable(tmp_path)
    thread = threading.Thread(target=broker.run, daemon=True)
    thread.start()
    while thread.is_alive() and not broker.addresses:
        time.sleep(0.01)
    yield broker
    broker.request_stop()
    thread.join(60)
    assert not thread.is_alive()


@run_async
async def test_several_threads_publish_while_another_reads(threaded):
    payloads = [b"%d" % number for number in range(20)]

    def publish(topic):
        return [asyncio.run(threaded.publish(topic, each, qos=1, retain=True)) for each in payloads]

    async with threaded.subscribe("+") as messages:
        publishers = asyncio.gather(*(asyncio.to_thread(publish, topic) for topic in "abc"))
        received = [await anext(messages) for _ in range(60)]
    assert await publishers == [[0] * 20] * 3
    for topic in "abc":
        assert [each.payload for each in received if each.topic_name == topic] == payloads
    assert await threaded.publish("a") == 0x10


@run_async
async def test_another_thread_manages_and_stops_the_broker(threaded, tmp_path):
    reader, writer = await asyncio.open_connection("127.0.0.1", threaded.addresses[0].rpartition(":")[2])
    writer.write(b"\x10\x0d\x00\x04MQTT\x04\x00\x00\x00\x00\x01c")
    assert await reader.readexactly(4) == b"\x20\x02\x00\x00"
    assert list(threaded.clients.copy()) == ["c"]
    threaded.ask_again("c")
    await threaded.sweep()
    disconnecting = asyncio.create_task(threaded.disconnect("c"))
    assert await reader.read() == b""
    writer.close()
    assert await disconnecting and await threaded.delete_session("c")
    with pytest.raises(package.TopicNameInvalid):
        await threaded.publish("#")
    messages = threaded.subscribe("a")
    await threaded.stop()
    assert await anext(messages, None) is None
    await assert_unlocked(tmp_path)


def test_call_fails_if_the_brokers_loop_is_not_running(tmp_path):
    broker = durable(tmp_path)
    with asyncio.Runner() as runner:
        runner.run(broker.start())
        messages = broker.subscribe("a")
        with pytest.raises(BrokerError, match="not running"):
            asyncio.run(broker.publish("a", "x", qos=1, retain=True))
        runner.run(broker.stop())
        assert runner.run(collect(messages)) == []


async def collect(messages):
    return [message async for message in messages]

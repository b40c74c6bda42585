"""The life cycle of a broker fits that of its host, and of its tests."""

import asyncio
import queue
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from paho.mqtt import publish

from broker import (
    BackgroundBroker,
    BackgroundRemoteBroker,
    Broker,
    BrokerError,
    Permissions,
    RemoteBroker,
    StoreError,
)
from broker.config import load
from broker.testing import MqttBroker
from tests.app.support import ANY_PORT

FORMS = [Broker, BackgroundBroker, RemoteBroker, BackgroundRemoteBroker]


@pytest.mark.parametrize("form", FORMS)
def test_kit_runs_the_application_and_gives_it_back(form, tmp_path):
    is_embedded = form in (Broker, BackgroundBroker)
    app = form(store=tmp_path / "db", listen=ANY_PORT) if is_embedded else form("tcp://127.0.0.1:1")

    def call(result):
        return asyncio.run(result) if asyncio.iscoroutine(result) else result

    if is_embedded:
        app.login(lambda password: password == "secret" and Permissions(publish="in/#"))

    @app.on("in/{name}")
    def double(name: str, number: int):
        call(app.publish(f"out/{name}", json=2 * number, qos=1, retain=True))

    for _ in range(2):
        with MqttBroker(app=app, timeout=30) as kit:
            call(app.start())  # as its lifespan would
            assert kit.get_retained("out/a") is None
            publish.single("in/a", "21", 1, port=kit.port, auth={"username": "u", "password": "secret"})
            kit.expect("out/a", json=42)
            call(app.stop())
            kit.restart()
            kit.publish("in/b", 1.0, qos=1)
            kit.expect("out/b", json=2)
            assert kit.get_retained("out/a").json() == 42
    assert list(tmp_path.iterdir()) == []
    if is_embedded:

        async def run_alone():
            async with app if form is Broker else app.broker:
                pass

        asyncio.run(run_alone())
        assert (tmp_path / "db").exists()


@pytest.mark.parametrize("form", [BackgroundBroker, BackgroundRemoteBroker])
def test_stopping_a_lent_application_interrupts_no_call(form):
    app = form()
    asked, stopped = threading.Event(), threading.Event()

    @app.on("question")
    def answer():
        asked.set()
        assert stopped.wait(30)
        return 42

    with MqttBroker(app=app, timeout=30), ThreadPoolExecutor() as pool:
        reply = pool.submit(app.request, "question", timeout=30)
        assert asked.wait(30)
        app.stop()
        stopped.set()
        assert reply.result().json() == 42


def test_kit_fails_the_test_of_a_failing_handler():
    app = Broker()
    called = threading.Event()
    app.on("a", name="broken")(lambda: called.set() or 1 / 0)
    text = "handler broken raised ZeroDivisionError"
    with pytest.raises(AssertionError, match=text), MqttBroker(app=app) as kit:
        kit.publish("a")
        assert called.wait(30)


@pytest.mark.parametrize("form", [Broker, RemoteBroker])
def test_kit_warns_of_a_message_that_does_not_fit(form):
    app = form()

    @app.on("a")
    def control(celsius: float):
        pass

    with pytest.warns(UserWarning, match="control for 'a' did not run.*number"), MqttBroker(app=app) as kit:
        kit.publish("a", json={"celsius": 99}, qos=1)
        kit.wait_for_handlers(within=30)


def test_kit_warns_that_it_ignores_the_acl(tmp_path):
    (tmp_path / "acl").write_text("topic read #\n")
    app = Broker(load(None, {}, [f"acl.file={tmp_path / 'acl'}"]))
    with pytest.warns(UserWarning, match="ignores the application's ACL"), MqttBroker(app=app):
        pass


def test_start_can_wait_for_the_previous_process(tmp_path):
    old, new = (BackgroundBroker(listen=ANY_PORT, store=tmp_path / "db") for _ in range(2))
    with old:
        old.publish("a", "kept", qos=1, retain=True)
        with pytest.raises(StoreError, match="in use"):
            new.start()
        starting = threading.Thread(target=lambda: new.start(wait=60))
        starting.start()
        starting.join(1.5)
    starting.join()
    assert new.get_retained("a").text == "kept"
    new.stop()


@pytest.mark.parametrize("is_closed_first", [False, True])
def test_stop_counts_what_a_live_subscription_has_not_read(is_closed_first, tmp_path, caplog):
    async def run():
        async with Broker(listen=[], store=tmp_path / "db") as broker:
            messages = broker.subscribe("a")
            for qos in (1, 1, 2, 0):
                await broker.publish("a", qos=qos)
            await anext(messages)
            if is_closed_first:
                messages.close()

    asyncio.run(run())
    assert "2 messages of the subscription to 'a' were unread at the stop" in caplog.text


CRASH = """
import os, sys
import paho.mqtt.client as paho
from broker import BackgroundBroker

broker = BackgroundBroker(listen="tcp://127.0.0.1:0", store=sys.argv[1])
broker.start()
client = paho.Client(paho.CallbackAPIVersion.VERSION2, "door")
client.will_set("status/door", "offline", 1)
client.connect("127.0.0.1", int(broker.addresses[0].rpartition(":")[2]))
client.loop_start()
client.publish("a", qos=1).wait_for_publish(30)
os._exit(0)
"""


def test_wills_of_a_crash_reach_handlers_and_early_subscriptions(tmp_path):
    subprocess.run([sys.executable, "-c", CRASH, tmp_path / "db"], check=True)
    broker = BackgroundBroker(listen=[], store=tmp_path / "db")
    seen = queue.Queue()
    broker.on("status/{name}")(lambda name: seen.put(name))
    broker.subscribe("status/#", lambda message: seen.put((message.text, broker.publish("b"))))
    with broker:
        assert {seen.get(timeout=30), seen.get(timeout=30)} == {"door", ("offline", 0x10)}


COMMAND = """
import os, sys
from broker import BackgroundRemoteBroker

broker = BackgroundRemoteBroker(sys.argv[1])
broker.on("never")(lambda: None)
broker.publish("from/parent", qos=1)
if hasattr(os, "fork") and not os.fork():
    broker.publish("from/child", qos=1)
    os._exit(0)
os.wait()
broker.publish("from/end")
"""


def test_command_publishes_without_a_start_and_after_a_fork():
    with MqttBroker(timeout=30) as kit:
        command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", COMMAND, kit.url]
        result = subprocess.run(command, capture_output=True, text=True)
        assert (result.returncode, result.stderr) == (0, "")
        for name in ("parent", "child", "end"):
            kit.expect(f"from/{name}")
        assert asyncio.run(kit.broker.queues.list()) == []


def test_remote_broker_refuses_a_login_function():
    with pytest.raises(BrokerError, match="must run in the broker's process"):
        BackgroundRemoteBroker().login(lambda: True)

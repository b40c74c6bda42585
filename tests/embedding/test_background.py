"""BackgroundBroker: blocking calls, subscriptions, errors and the end of the program."""

import asyncio
import queue
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from paho.mqtt import publish, subscribe

from broker import BackgroundBroker, BrokerError, Capacity, Config, HookBase, StoreError, TopicNameInvalid
from broker.transport.address import parse_address

WAIT = 30

LEFT_RUNNING = """
from broker import BackgroundBroker, HookBase

class Goodbye(HookBase):
    def stop(self):
        print("stopped")

broker = BackgroundBroker(listen="0", store="b.db", hooks=Goodbye())
broker.start()
broker.subscribe("a", lambda message: None)
broker.publish("a", "kept", retain=True)
"""


@pytest.fixture
def broker():
    threads = set(threading.enumerate())
    with BackgroundBroker(listen="0") as running:
        yield running
    assert set(threading.enumerate()) <= threads


def address(broker):
    return {"hostname": "127.0.0.1", "port": parse_address(broker.addresses[0]).port}


def test_messages_go_both_ways(broker):
    with broker.subscribe("in/#") as messages:
        assert messages.get(timeout=0) is None and messages.get(timeout=0.01) is None
        publish.single("in/1", "hello", **address(broker))
        assert next(messages).payload == b"hello"
    assert broker.publish("in/2") == 0x10
    broker.publish("out", "state", qos=1, retain=True)
    assert subscribe.simple("out", **address(broker)).payload == b"state"
    assert [each.topic_name for each in broker.list_retained()] == ["out"]
    assert broker.call(broker.broker.sweep()) is None
    with pytest.raises(TopicNameInvalid):
        broker.publish("a/+")


def test_stop_ends_iteration_after_the_waiting_messages(broker):
    messages = broker.subscribe("a")
    with ThreadPoolExecutor(5) as pool:
        reading = pool.submit(list, messages)
        list(pool.map(lambda number: broker.publish("a", str(number), qos=1), range(200)))
        broker.stop()
        assert sorted(int(each.payload) for each in reading.result(WAIT)) == list(range(200))
    for call in (
        lambda: broker.publish("a"),
        lambda: broker.subscribe("a"),
        lambda: broker.call(asyncio.sleep(0)),
    ):
        with pytest.raises(BrokerError, match="not running"):
            call()


def test_callback_may_block_fail_and_use_the_broker(broker, caplog):
    release = threading.Event()
    replies = queue.Queue()

    def answer(message):
        release.wait(WAIT)
        broker.publish("reply", str(10 // int(message.payload)))

    requests = broker.subscribe("request", answer)
    broker.subscribe("reply", replies.put)
    for number in "205":
        broker.publish("request", number)
    release.set()
    assert [replies.get(timeout=WAIT).payload for _ in range(2)] == [b"5", b"2"]
    assert "the callback for 'request' failed" in caplog.text
    requests.close()
    assert broker.publish("request", "1") == 0x10


def test_waiting_callbacks_can_use_the_broker_during_a_stop():
    def answer(message):
        threading.Event().wait(0.02)
        broker.publish("reply", message.payload)

    replies = []
    with BackgroundBroker(Config(capacity=Capacity(grace_time=WAIT)), listen="0") as broker:
        broker.subscribe("reply", replies.append)
        broker.subscribe("request", answer)
        for number in "123":
            broker.publish("request", number)
    assert [reply.payload for reply in replies] == [b"1", b"2", b"3"]


def test_stop_does_not_wait_for_a_stuck_callback(caplog):
    release = threading.Event()
    with BackgroundBroker(Config(capacity=Capacity(grace_time=0.01)), listen="0") as broker:
        broker.subscribe("a", lambda message: release.wait())
        broker.publish("a")
    release.set()
    assert "still busy" in caplog.text


@pytest.mark.parametrize("stopper", ["callback", "hook"])
def test_broker_can_be_stopped_from_inside_and_started_again(stopper, tmp_path):
    class Stop(HookBase):
        def on_taken(self, client, message, dup, origin):
            if stopper == "hook" and message.topic_name == "stop":
                with pytest.raises(BrokerError, match=r"cannot wait for its own thread.*In a hook, use"):
                    broker.stop()
                broker.broker.request_stop()

    with BackgroundBroker(listen="0", hooks=Stop(), store=tmp_path / "b.db") as broker:
        stopped = queue.Queue()
        broker.publish("state", "kept", retain=True)
        until_stopped = broker.subscribe("nothing")
        broker.subscribe("stop", lambda message: stopped.put(stopper == "callback" and broker.stop()))
        broker.publish("stop")
        assert list(until_stopped) == []
        stopped.get(timeout=WAIT)
        broker.stop()
        broker.start()
        assert broker.get_retained("state").payload == b"kept"


def test_start_raises_and_leaves_nothing(broker, tmp_path):
    class Broken(HookBase):
        def init(self, broker):
            raise RuntimeError("no database")

    threads = threading.enumerate()
    for error, options in (
        (OSError, {"listen": broker.addresses}),
        (StoreError, {"listen": "0", "store": tmp_path / "missing" / "b.db"}),
        (RuntimeError, {"listen": "0", "hooks": Broken()}),
    ):
        with pytest.raises(error):
            BackgroundBroker(**options).start()
    assert set(threading.enumerate()) <= set(threads)
    with pytest.raises(BrokerError, match="started already"):
        broker.start()
    socket.create_connection(tuple(address(broker).values())).close()


def test_broker_stops_cleanly_when_the_program_ends(tmp_path):
    result = subprocess.run(
        [sys.executable, "-c", LEFT_RUNNING], cwd=tmp_path, capture_output=True, text=True, timeout=120
    )
    assert (result.returncode, result.stdout, result.stderr) == (0, "stopped\n", "")
    with BackgroundBroker(listen="0", store=tmp_path / "b.db") as broker:
        assert broker.get_retained("a").payload == b"kept"

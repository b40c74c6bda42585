"""Every form of the broker gives the program's work the grace time, and says what it has cut off."""

import asyncio
import signal
import subprocess
import sys

import pytest

from broker import BackgroundRemoteBroker, Broker, Config, HookBase, RemoteBroker
from broker.config import Capacity
from broker.packet.packets import Disconnect, Puback, Publish, Will
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.waiting import until


class Gate(HookBase):
    """Makes one event of the client "device" wait until the gate is open."""

    def __init__(self, event):
        self.event = event
        self.is_open = asyncio.Event()
        self.is_reached = asyncio.Event()
        self.departed = []

    async def wait(self, event, client):
        if event == self.event and client.client_id.startswith("device"):
            self.is_reached.set()
            await self.is_open.wait()
            await asyncio.sleep(0.005)

    async def on_connected(self, client, *details):
        await self.wait("on_connected", client)

    async def on_publish(self, client, message):
        await self.wait("on_publish", client)

    async def on_disconnect(self, client, reason, text):
        await self.wait("on_disconnect", client)
        self.departed.append(client.client_id)

    async def open_during_stop(self, broker):
        await self.is_reached.wait()
        asyncio.get_running_loop().call_later(0.05, self.is_open.set)
        await broker.stop()


async def read_messages(peer):
    messages = []
    while isinstance(packet := await peer.recv(), Publish):
        messages.append((packet.topic_name, packet.payload))
    return messages


async def connect_pair(broker, **fields):
    watcher = Peer(broker)
    await watcher.connect("watcher")
    await watcher.subscribe("#")
    device = Peer(broker)
    await device.connect("device", **fields)
    return watcher, device


@pytest.mark.parametrize("has_handler", [False, True])
@pytest.mark.parametrize("event", ["on_connected", "on_publish"])
@run_async
async def test_input_behind_a_waiting_hook_is_handled(event, has_handler, caplog):
    gate = Gate(event)
    payloads = [b"1", b"2", b"3"]
    handled = []
    async with memory_broker(hooks=gate) as broker:
        if has_handler:
            broker.on("t", name="save")(lambda payload: handled.append(payload))
        wills = broker.subscribe("will")
        watcher, device = await connect_pair(broker, will=Will("will", b"gone"))
        device.send(*(Publish("t", each) for each in payloads), Disconnect())
        await gate.open_during_stop(broker)
        assert await read_messages(watcher) == [("t", each) for each in payloads]
        assert [each async for each in wills] == []
    assert len(handled) == (3 if has_handler else 0)
    assert not caplog.messages


@run_async
async def test_messages_behind_a_waiting_hook_are_acknowledged():
    gate = Gate("on_publish")
    async with memory_broker(hooks=gate) as broker:
        watcher, device = await connect_pair(broker)
        device.send(Publish("a", b"running", 1, packet_id=1), Publish("b", b"behind", 1, packet_id=2))
        await gate.open_during_stop(broker)
        assert await read_messages(watcher) == [("a", b"running"), ("b", b"behind")]
        assert [(await device.expect(Puback)).packet_id for _ in range(2)] == [1, 2]
        await device.expect(Disconnect)


@pytest.mark.parametrize("batch", [1, 100])
@pytest.mark.parametrize("has_store", [False, True])
@run_async
async def test_messages_acknowledged_during_a_stop_reach_their_handler(has_store, batch, tmp_path):
    gate = Gate("on_publish")
    handled = []
    broker = Broker(hooks=gate, listen="memory:", store=tmp_path / "db" if has_store else None)

    @broker.on("t", batch=batch)
    def save(numbers: list[int]):
        handled.extend(numbers)

    async with broker:
        _, device = await connect_pair(broker)
        device.send(*(Publish("t", b"%d" % each, 1, packet_id=each) for each in range(1, 6)))
        await gate.open_during_stop(broker)
        acknowledged = [(await device.expect(Puback)).packet_id for _ in range(5)]
    if has_store:
        async with broker:
            await until(lambda: 5 in handled)
    assert handled == acknowledged


@pytest.mark.parametrize("event", ["on_connected", "on_disconnect"])
@run_async
async def test_stop_counts_the_hooks_that_it_cuts_off(event, caplog):
    gate = Gate(event)
    async with memory_broker(Config(capacity=Capacity(grace_time=0.2)), hooks=gate) as broker:
        for number in range(3):
            device = Peer(broker)
            await device.connect(f"device{number}")
    [warning] = [each for each in caplog.messages if "cut off the hooks" in each]
    assert "cut off the hooks of 3 clients, such as 'device0'" in warning
    assert not gate.departed


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize(("grace_time", "expected"), [(0, ["began"]), (60, ["began", "ended"])])
@run_async
async def test_remote_worker_has_a_grace_time(is_blocking, grace_time, expected, caplog):
    steps = []
    async with Broker(listen="tcp://127.0.0.1:0") as broker:
        worker = (BackgroundRemoteBroker if is_blocking else RemoteBroker)(
            broker.addresses, grace_time=grace_time
        )

        @worker.on("t")
        async def work():
            steps.append("began")
            await asyncio.sleep(0.2 if grace_time else 4)
            steps.append("ended")

        await (asyncio.to_thread(worker.start) if is_blocking else worker.start())
        await broker.publish("t", qos=1)
        await until(lambda: steps)
        await (asyncio.to_thread(worker.stop) if is_blocking else worker.stop())
    assert steps == expected
    assert ("still busy with 1 messages" in caplog.text) == (not grace_time)


@pytest.mark.parametrize("value", [-1, float("nan"), float("inf"), "5s", None])
def test_invalid_grace_time_is_refused(value):
    with pytest.raises((TypeError, ValueError), match="grace_time"):
        RemoteBroker(grace_time=value)


PROGRAM = """
import asyncio, os, signal, time
from broker import BackgroundBroker, Broker, HookBase, RemoteBroker

def terminate():
    os.kill(os.getpid(), signal.SIGTERM)

class Hook(HookBase):
    def __init__(self, seconds):
        self.seconds = seconds

    async def init(self, broker):
        asyncio.get_running_loop().call_soon(terminate)

    async def stop(self):
        await asyncio.sleep(self.seconds)
        print("finished")

def embedded(seconds=0.01):
    return Broker(hooks=Hook(seconds), listen="memory:")

def remote():
    server = BackgroundBroker(listen="tcp://127.0.0.1:0")
    server.start()
    worker = RemoteBroker(server.addresses)
    asyncio.run(subscribe(worker))
    server.publish("t", qos=1)
    return worker

async def subscribe(worker):
    @worker.on("t")
    async def work():
        terminate()
        await Hook(0.1).stop()

    async with worker:
        pass

async def two():
    await asyncio.gather(embedded().serve(), embedded(0.2).serve())

async def own_handler(is_late):
    broker = Broker(listen="memory:")
    serving = asyncio.create_task(broker.serve())
    if is_late:
        await asyncio.sleep(0)
    received = asyncio.Queue()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, received.put_nowait, "own")
    await asyncio.sleep(0)
    terminate()
    print(await received.get())
    await broker.stop()
    await serving
    terminate()
    print(await received.get())

async def twice(seconds):
    broker = Broker(listen="memory:")
    async with broker:
        serving = asyncio.create_task(broker.serve())
        await asyncio.sleep(0)
        terminate()
        if seconds:
            time.sleep(seconds)
        terminate()
        print("alive")
        await serving

async def after_serve():
    broker = Broker(listen="memory:")
    await asyncio.gather(broker.serve(), broker.stop())
    print(signal.getsignal(signal.SIGTERM).name)
"""


@pytest.mark.parametrize(
    ("call", "output", "status"),
    [
        ("asyncio.run(embedded().serve())", "finished", -signal.SIGTERM),
        ("asyncio.run(remote().serve())", "finished", -signal.SIGTERM),
        ("asyncio.run(two())", "finished finished", -signal.SIGTERM),
        ("embedded().run()", "finished", 0),
        ("remote().run()", "finished", 0),
        ("asyncio.run(own_handler(is_late=False))", "own own", 0),
        ("asyncio.run(own_handler(is_late=True))", "own own", 0),
        ("asyncio.run(twice(seconds=0))", "alive", -15),
        ("asyncio.run(twice(seconds=0.6))", "", -15),
        ("asyncio.run(after_serve())", "SIG_DFL", 0),
    ],
)
def test_sigterm(call, output, status):
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM + call], capture_output=True, text=True, timeout=120
    )
    assert (result.stdout.split(), result.returncode) == (output.split(), status), result.stderr

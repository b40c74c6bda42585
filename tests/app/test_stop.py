"""Without a store, a stop finishes the handlers' backlog, or says that it has not."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import suppress
from contextvars import Context

import aiomqtt
import pytest

from broker import Broker, Capacity, Config
from tests.app.support import ANY_PORT, device
from tests.support.peer import run_async
from tests.support.releases import ROOT
from tests.support.waiting import until


def make_broker(grace_time):
    return Broker(Config(capacity=Capacity(grace_time=grace_time)), listen=ANY_PORT)


@run_async
async def test_backlog_is_finished_through_a_failure_and_a_second_handler(caplog):
    broker = make_broker(grace_time=1.5)
    failures = [ConnectionError()]
    handled = []

    @broker.on("raw")
    async def convert(number: int):
        await asyncio.sleep(0.02)
        if number == 20 and failures:
            raise failures.pop()
        await broker.publish("converted", number, qos=1)

    @broker.on("converted")
    async def save(number: int):
        await asyncio.sleep(0.03)
        handled.append(number)

    async with broker:
        for number in range(60):
            await broker.publish("raw", number, qos=1)
    assert handled == list(range(60))
    assert "have not finished" not in caplog.text


@run_async
async def test_device_that_goes_on_publishing_has_each_acknowledged_message_handled():
    broker = make_broker(grace_time=1)
    handled = []
    acknowledged = []

    @broker.on("t")
    async def save(number: int):
        await asyncio.sleep(0.02)
        handled.append(number)

    async def publish():
        with suppress(aiomqtt.MqttError):
            async with device(broker, aiomqtt.ProtocolVersion.V311) as client:
                for number in range(1000):
                    await client.publish("t", number, qos=1)
                    acknowledged.append(number)
                    await asyncio.sleep(0.002)

    async with broker:
        publishing = asyncio.create_task(publish())
        await until(lambda: len(acknowledged) >= 30)
    publishing.cancel()
    await asyncio.wait([publishing])
    assert handled == acknowledged


@run_async
async def test_device_that_outpaces_the_handler_at_qos_0_does_not_fail_the_stop(caplog):
    broker = make_broker(grace_time=1)
    handled = []

    @broker.on("t")
    async def save():
        await asyncio.sleep(0.02)
        handled.append(1)

    async def publish():
        with suppress(aiomqtt.MqttError):
            async with device(broker) as client:
                for _ in range(5000):
                    await client.publish("t")
                    await asyncio.sleep(0.005)

    async with broker:
        publishing = asyncio.create_task(publish())
        await until(lambda: len(handled) >= 5)
    publishing.cancel()
    await asyncio.wait([publishing])
    assert "have not finished" not in caplog.text


@run_async
async def test_handler_that_feeds_itself_does_not_prevent_the_stop(caplog):
    broker = make_broker(grace_time=0.3)

    @broker.on("tick")
    async def tick():
        await asyncio.sleep(0.02)
        await asyncio.create_task(broker.publish("tick", qos=1), context=Context())

    async with broker:
        await broker.publish("tick", qos=1)
    assert "have not finished 1 messages" in caplog.text


PROGRAM = """
import asyncio, sys
from broker import Broker, Capacity, Config, HookBase

class Fill(HookBase):
    async def init(self, broker):
        for number in range(40):
            await broker.publish("t", number, qos=1)

seconds, grace_time = map(float, sys.argv[1:])
broker = Broker(Config(capacity=Capacity(grace_time=grace_time)), listen=[], hooks=[Fill()])

@broker.on("t")
async def save(number: int):
    print(number, flush=True)
    await asyncio.sleep(seconds)


broker.run()
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize(
    ("seconds", "grace_time", "signals", "status"),
    [
        pytest.param(0.06, 2, 1, 0, id="progress"),
        pytest.param(600, 0.1, 1, 1, id="no progress"),
        pytest.param(0.5, 600, 2, 1, id="second signal"),
    ],
)
def test_run_fails_only_if_messages_are_lost(number, seconds, grace_time, signals, status):
    command = [sys.executable, "-c", PROGRAM, str(seconds), str(grace_time)]
    environ = os.environ | {"PYTHONPATH": str(ROOT)}
    with subprocess.Popen(
        command,
        env=environ,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as program:
        try:
            assert program.stdout.readline() == "0\n"
            program.send_signal(number)
            if signals == 2:
                assert [program.stdout.readline() for _ in range(3)] == ["1\n", "2\n", "3\n"]
                program.send_signal(number)
            printed, errors = program.communicate(timeout=60)
        finally:
            program.kill()
    assert program.returncode == status, errors
    assert ("BrokerError: the handlers have not finished" in errors) == bool(status)
    assert printed.endswith("39\n") == (not status)

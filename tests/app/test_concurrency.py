"""A plain handler runs one call at a time, unless it asks for more or waits in `request`."""

import asyncio
import threading
from contextlib import ExitStack

import pytest

from broker import BackgroundBroker, BackgroundRemoteBroker, Broker
from tests.support.peer import run_async
from tests.support.waiting import TIMEOUT_SECONDS, until, wait_until


@run_async
async def test_plain_handler_loses_no_update():
    broker = Broker(listen=[])
    threads = set()
    state = {"devices": ()}
    go_on = threading.Event()

    @broker.on("s/{device}")
    def save(device: int):
        threads.add(threading.get_ident())
        devices = state["devices"]
        go_on.wait(TIMEOUT_SECONDS)
        state["devices"] = (*devices, device)

    async with broker:
        for number in range(20):
            await broker.publish(f"s/{number}", qos=1)
        await until(lambda: threads)
        go_on.set()
    assert sorted(state["devices"]) == list(range(20)) and len(threads) == 1


@pytest.mark.parametrize("is_async", [False, True])
@run_async
async def test_coroutine_or_handler_that_asks_for_it_runs_in_parallel(is_async):
    broker = Broker(listen=[])
    barrier = asyncio.Barrier(8) if is_async else threading.Barrier(8, timeout=TIMEOUT_SECONDS)
    passed = []

    async def meet_in_the_loop():
        passed.append(await barrier.wait())

    if is_async:
        broker.on("s/+")(meet_in_the_loop)
    else:
        broker.on("s/+", concurrency=8)(lambda: passed.append(barrier.wait()))
    async with broker:
        for number in range(8):
            await broker.publish(f"s/{number}")
        await until(lambda: len(passed) == 8)


@pytest.mark.parametrize("form", ["embedded", "remote"])
def test_plain_handler_can_request_one_of_its_own_topics(form):
    answers = []

    def serve(name: str):
        if name == "outer":
            answers.append(app.request("svc/inner", timeout=TIMEOUT_SECONDS).text)
        return "42"

    with BackgroundBroker(port=0) as broker, ExitStack() as stack:
        app = broker if form == "embedded" else BackgroundRemoteBroker(broker.addresses[0])
        app.on("svc/{name}")(serve)
        if form == "remote":
            stack.enter_context(app)
        broker.publish("svc/outer")
        wait_until(lambda: answers == ["42"])

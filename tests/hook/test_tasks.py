"""Coroutine hooks have a task of their own when a socket's callback starts them."""

import asyncio
import contextlib

import anyio
import pytest

from broker import Broker, HookBase, NotAuthorized
from broker.hook.eager import ResumedCoroutine
from broker.packet.packets import Puback, Publish
from tests.support.peer import Clock, SocketPeer, run_async

ROUNDS = 6  # later rounds find the state that earlier ones left


async def connect(broker, client_id):
    client = await SocketPeer.open(int(broker.listeners[0].url.rpartition(":")[2]))
    assert (await client.connect(client_id)).reason_code == 0
    return client


async def answer(client):
    return (await client.expect(Puback)).reason_code


@contextlib.asynccontextmanager
async def serving(work, count):
    """Yield a broker whose hook awaits *work* for the topic `work`, and *count* clients."""

    class Hook(HookBase):
        async def on_publish(self, client, message):
            assert asyncio.current_task() is not None
            if message.topic_name == "work":
                await work(broker, client)
            raise NotAuthorized("the hook ran to its end")

    before = asyncio.all_tasks()
    async with Broker(listen="tcp://127.0.0.1:0", hooks=[Hook()], clock=Clock()) as broker:
        clients = [await connect(broker, f"c{number}") for number in range(count)]
        try:
            yield broker, clients
        finally:
            for client in clients:
                client.writer.close()
    assert asyncio.all_tasks() == before


async def asyncio_timeout(broker, client):
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0):
            await asyncio.Event().wait()


async def anyio_timeout(broker, client):
    with anyio.move_on_after(0):
        await anyio.sleep_forever()


async def task_group(broker, client):
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.sleep(0))


async def own_cancellation(broker, client):
    asyncio.current_task().cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.Event().wait()


async def sweep(broker, client):
    await broker.sweep()


@pytest.mark.parametrize("properties", [{}, {"content_type": "text/plain"}])
@pytest.mark.parametrize("work", [asyncio_timeout, anyio_timeout, task_group, own_cancellation, sweep])
@run_async
async def test_hook_that_waits_disturbs_no_other_client(work, properties):
    async with serving(work, 3) as (_, clients):
        for number in range(ROUNDS):
            for topics in (["plain"] * 3, ["work", "plain", "work"], ["plain", "work", "plain"]):
                for client, topic in zip(clients, topics, strict=True):
                    client.send(Publish(topic, b"", 1, packet_id=number + 1, properties=properties))
                assert [await answer(client) for client in clients] == [0x87] * 3


@pytest.mark.parametrize("properties", [{}, {"content_type": "text/plain"}])
@run_async
async def test_hooks_of_several_clients_can_await_one_future(properties):
    waiting = []

    async def wait_for_all(broker, client):
        waiting.append(asyncio.current_task())
        if len(waiting) == 3:
            everyone.set_result(None)
        await everyone

    async with serving(wait_for_all, 3) as (_, clients):
        for _ in range(ROUNDS):
            everyone = asyncio.get_running_loop().create_future()
            waiting.clear()
            for topic in ("plain", "work"):
                for client in clients:
                    client.send(Publish(topic, b"", 1, packet_id=1, properties=properties))
                assert [await answer(client) for client in clients] == [0x87] * 3
            assert len(set(waiting)) == 3


@run_async
async def test_two_coroutines_can_suspend_on_one_future_before_they_have_tasks():
    future = asyncio.get_running_loop().create_future()

    async def wait():
        return await future

    tasks = [asyncio.create_task(ResumedCoroutine(each, each.send(None))) for each in (wait(), wait())]
    future.set_result(True)
    assert await asyncio.gather(*tasks) == [True, True]


@run_async
async def test_disconnecting_a_client_interrupts_no_hook():
    started = asyncio.Event()
    released = asyncio.Event()
    finished = []

    async def wait(broker, client):
        started.set()
        await released.wait()
        finished.append(client.client_id)

    async with serving(wait, 2) as (broker, (stuck, other)):
        for _ in range(2):
            other.send(Publish("plain", b"", 1, packet_id=1))
            assert await answer(other) == 0x87
        stuck.send(Publish("work", b"", 1, packet_id=1))
        await started.wait()
        asyncio.get_running_loop().call_soon(released.set)
        await broker.disconnect("c0")
        assert finished == ["c0"]
        other.send(Publish("plain", b"", 1, packet_id=1))
        assert await answer(other) == 0x87

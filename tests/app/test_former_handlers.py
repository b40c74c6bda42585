"""The queue of a handler that a remote program has renamed or removed refuses no publisher."""

from functools import partial

import pytest

from broker import Broker, Config, Queues, QuotaExceeded, RemoteBroker
from tests.app.support import ANY_PORT, device, problems
from tests.support.peer import run_async
from tests.support.waiting import until

LIMIT = 40


@pytest.fixture(autouse=True)
def quick_checks(monkeypatch):
    monkeypatch.setattr("broker.queues.handlers.queues.CHECK_SECONDS", 0.05)


def make_broker(tmp_path, **limits):
    queues = Queues(**(limits or {"maximum_messages": LIMIT}))
    return Broker(Config(queues=queues), listen=ANY_PORT, store=tmp_path / "db")


def make_worker(broker, names, service="billing", handled=None):
    worker = RemoteBroker(broker.addresses[0], service=service)
    for name in names.split():

        async def handle(number: int, name=name):
            if handled is not None:
                handled.setdefault(name, []).append(number)

        worker.on("cam/+", name=name)(handle)
    return worker


async def run_once(broker, names, service="billing"):
    async with make_worker(broker, names, service):
        read_note = partial(broker.queues._logs.clients.read_note, "$share/handlers", key="program")
        for name in [] if service else names.split():  # the broker learns of them within seconds
            await until(partial(read_note, f"$queue/@on/{name}/cam/*"))


async def publish(broker, count, handled=(), size=0):
    """Publish no faster than the running handlers work."""
    for number in range(count):
        await broker.publish("cam/door", str(number).ljust(size), qos=1)
        await until(lambda number=number: all(each[-1:] == [number] for each in handled))


@pytest.mark.parametrize("before", ["save", "save store"])
@run_async
async def test_former_handler_keeps_its_backlog_and_refuses_nobody(tmp_path, before):
    handled = {"store": []}
    async with make_broker(tmp_path) as broker:
        await run_once(broker, before)
        await broker.publish("cam/door", -1, qos=1)
        async with make_worker(broker, "store", handled=handled):
            await publish(broker, 3 * LIMIT, handled.values())
            await until(lambda: "runs without that handler" in problems(broker))
            assert "save/cam/*' NEW`" in problems(broker)
    async with make_broker(tmp_path) as broker:  # also after a restart, while the service is away
        await publish(broker, LIMIT // 2)
        async with make_worker(broker, before, handled=handled):
            await until(lambda: len(handled.get("save", ())) >= 0.9 * LIMIT)
            assert handled["save"][:30] == list(range(-1, 29))
        with pytest.raises(QuotaExceeded):  # it is wanted again
            await publish(broker, 3 * LIMIT)


@pytest.mark.parametrize("qos", [0, 1, 2])
@run_async
async def test_topic_that_only_a_former_handler_wanted_still_reaches_subscribers(tmp_path, qos):
    async with make_broker(tmp_path) as broker, broker.subscribe("cam/+") as live:
        await run_once(broker, "save")
        worker = RemoteBroker(broker.addresses[0], service="billing")
        worker.on("other", name="count")(lambda: None)
        async with worker, device(broker) as camera:
            for number in range(2 * LIMIT):
                await camera.publish("cam/door", number, qos=qos, retain=number % 2)
                assert (await anext(live)).json() == number
        assert (await broker.queues.describe("@on/billing.save/cam/*")).oldest == 1


@run_async
async def test_former_handlers_leave_the_other_queues_their_room(tmp_path):
    handled = {"store": []}
    async with make_broker(tmp_path, maximum_total_bytes=1 << 20) as broker:
        await run_once(broker, "a b c")
        async with make_worker(broker, "store", handled=handled):
            await publish(broker, 60, handled.values(), size=8000)


@pytest.mark.parametrize(
    ("service", "other_service"), [("billing", "shipping"), ("billing.eu", "billing"), ("", "")]
)
@run_async
async def test_program_that_is_wholly_down_loses_nothing(tmp_path, service, other_service):
    handled = {"store": []}
    async with make_broker(tmp_path) as broker:
        await run_once(broker, "save", service)
        async with make_worker(broker, "store", other_service, handled):
            with pytest.raises(QuotaExceeded):
                await publish(broker, 3 * LIMIT, handled.values())
            async with make_worker(broker, "save", service, handled):
                await until(lambda: handled.get("save") == list(range(LIMIT)))


@run_async
async def test_programs_without_a_service_may_have_a_handler_in_common(tmp_path):
    handled = {"audit": [], "mail": []}
    async with make_broker(tmp_path) as broker:
        await run_once(broker, "audit save", "")
        async with make_worker(broker, "audit mail", "", handled):
            with pytest.raises(QuotaExceeded):
                await publish(broker, 3 * LIMIT, handled.values())
            async with make_worker(broker, "audit save", "", handled):
                await until(lambda: handled.get("save") == list(range(LIMIT)))


@run_async
async def test_two_versions_during_a_deploy_lose_nothing(tmp_path):
    handled = {"save": [], "store": []}
    async with make_broker(tmp_path) as broker, make_worker(broker, "store", handled=handled):
        async with make_worker(broker, "save", handled=handled):
            await publish(broker, 2 * LIMIT, handled.values())
            assert "runs without" not in problems(broker)
        await until(lambda: "runs without" in problems(broker))
        await publish(broker, LIMIT // 2)  # while the old version restarts
        async with make_worker(broker, "save", handled=handled):
            await until(lambda: handled["save"] == [*range(2 * LIMIT), *range(LIMIT // 2)])
            await until(lambda: "runs without" not in problems(broker))

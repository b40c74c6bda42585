"""The queues of handlers: floods, limits, writes, deploys, and what operators see."""

import asyncio
import json
import os
import sys
import types
import urllib.request
from collections import defaultdict
from contextlib import AsyncExitStack

import pytest

from broker import (
    Broker,
    Capacity,
    Config,
    Conflict,
    Http,
    NotAuthorized,
    Permissions,
    Queues,
    QuotaExceeded,
    Reject,
    RemoteBroker,
    Router,
)
from broker.queues.handlers import lane_window
from tests.app.support import ANY_PORT, application, embedded_prefix, start_application
from tests.support.peer import run_async
from tests.support.waiting import until

FORMS = pytest.mark.parametrize("form", ["embedded", "remote"])


def worker(broker, topic, seen, name="save", **options):
    remote = RemoteBroker(broker.addresses[0], **options)
    remote.on(topic, name=name)(lambda data: seen.append(int(data)))
    return remote


@pytest.mark.parametrize(("topics", "window"), [(1, 10_000), (60, 40)])
@run_async
async def test_stored_backlog_drains_in_order_and_a_flood_lets_others_pass(
    topics, window, tmp_path, monkeypatch
):
    monkeypatch.setattr(lane_window, "WINDOW_PLACES", window)
    broker = Broker(listen=ANY_PORT, store=tmp_path / "db")
    seen = []
    async with broker:
        async with worker(broker, "+", seen):
            pass
        await asyncio.gather(*(broker.publish(str(each % topics), each, qos=1) for each in range(1200)))
        await broker.publish("quiet", 1200, qos=1)
    async with broker, worker(broker, "+", seen):
        await until(lambda: len(seen) == 1201)
    assert topics > 1 or seen.index(1200) <= 100
    seen.remove(1200)
    for topic in range(topics):
        assert [each for each in seen if each % topics == topic] == list(range(topic, 1200, topics))


@pytest.mark.parametrize("overflow", ["reject", "drop_oldest"])
@run_async
async def test_only_unfinished_messages_fill_the_queue(overflow, tmp_path):
    broker = Broker(Config(queues=Queues(maximum_bytes=20_000)), listen=[], store=tmp_path / "db")
    released = asyncio.Event()
    seen = defaultdict(list)

    @broker.on("{name}", overflow=overflow)
    async def save(name: str, number: int):
        if name == "stuck":
            await released.wait()
        seen[name].append(number)

    async def publish(name, count):
        for number in range(count):
            await broker.publish(name, f"{number:1000}", qos=1)

    async with broker:
        await publish("stuck", 1)
        await publish("fine", 50)
        if overflow == "reject":
            with pytest.raises(QuotaExceeded):
                await publish("stuck", 50)
        else:
            await publish("stuck", 100)
        released.set()
        await until(lambda: (15 if overflow == "reject" else 99) in seen["stuck"])
    assert seen["fine"] == list(range(50))


@run_async
async def test_qos_0_message_is_written_only_if_it_is_not_handled_promptly(tmp_path):
    broker = Broker(listen=[], store=tmp_path / "db")
    seen = []

    @broker.on("t")
    async def save(text: str):
        if text == "unfinished":
            raise ConnectionError
        seen.append(text)

    async with broker:
        await broker.publish("t", "promptly")
        await until(lambda: seen)
        await broker.publish("t", "unfinished")
        await until(lambda: b"unfinished" in (tmp_path / "db-wal").read_bytes())
        assert b"promptly" not in (tmp_path / "db-wal").read_bytes()


@run_async
async def test_rolling_deploy_of_a_wider_filter_leaves_no_queue_and_repeats_no_backlog():
    now = 0.0
    seen = []
    async with Broker(
        Config(capacity=Capacity(sweep_interval=0)), listen=ANY_PORT, clock=lambda: now
    ) as broker:
        old = RemoteBroker(broker.addresses[0])

        @old.on("e/+/r", name="save")
        def fail():
            raise ConnectionError

        await old.start()
        await broker.publish("e/1/r", 1, qos=1)
        async with worker(broker, "e/+/+", seen) as new:
            await new.publish("e/1/r", 2, qos=1)
            with pytest.raises(Conflict, match="still runs"):
                await broker.queues.move_backlog("@on/save/e/*/r", "@on/save/e/*/*")
            await old.stop()
            async with asyncio.timeout(30):
                while len(await broker.queues.list()) > 1:
                    now += 10
                    await broker.sweep()
                    await asyncio.sleep(0.05)
            await broker.publish("e/1/r", 3, qos=1)
            await until(lambda: 3 in seen)
    assert seen == [2, 1, 3]


@FORMS
@run_async
async def test_backlog_and_dead_letters_follow_a_filter_that_is_split(form, tmp_path):
    seen = defaultdict(list)
    async with application(form, store=tmp_path / "db") as (broker, app):

        @app.on("d/+", name="save")
        async def fail(number: int):
            seen["old"].append(number)
            raise ConnectionError if number else Reject

        await start_application(app)
        for number, kind in enumerate("bbaabc"):
            await broker.publish(f"d/{kind}", number, qos=1)
        await until(lambda: 1 in seen["old"])

    broker = Broker(listen=ANY_PORT, store=tmp_path / "db")
    router = Router()
    for kind in "ab":
        router.on(f"d/{kind}", name="save")(lambda data, kind=kind: seen[kind].append(int(data)))
    async with AsyncExitStack() as stack:
        app = broker
        if form == "remote":
            await stack.enter_async_context(broker)
            app = RemoteBroker(broker.addresses[0])
        app.include(router)
        await stack.enter_async_context(app)
        await until(lambda: (seen["a"], seen["b"]) == ([2, 3], [1, 4]))
        prefix = embedded_prefix(broker) if form == "embedded" else "@on"
        await broker.queues.retry_dead_letters(f"{prefix}/save/d/b")
        await until(lambda: seen["b"] == [1, 4, 0])


@pytest.mark.parametrize(
    ("old", "new", "package", "queues"),
    [
        ("/srv/billing/main.py", "/srv/alerts/main.py", None, 2),
        ("/srv/billing/app/main.py", "/srv/alerts/app/main.py", "app", 2),
        ("/app/billing/handlers.py", "/app/alerts/handlers.py", "billing", 2),
        ("/srv/billing/main.py", "/opt/billing/main.py", None, 1),
        ("/releases/41/app/main.py", "/releases/42/app/main.py", "app", 1),
    ],
)
@run_async
async def test_only_the_same_program_inherits_a_queue(old, new, package, queues):
    async with Broker(listen=ANY_PORT) as broker:
        for file, topic in [(old, "d/+"), (new, "d/#")]:
            module = {"__file__": file, "__package__": package}
            remote = RemoteBroker(broker.addresses[0])
            remote.on(topic)(types.FunctionType((lambda: None).__code__, module, "save"))
            async with remote:
                pass
        assert len(await broker.queues.list()) == queues


@run_async
async def test_login_for_one_service_cannot_take_the_backlog_of_another():
    broker = Broker(listen=ANY_PORT)
    broker.login(lambda user_name: Permissions(subscribe=["d/#", f"$queue/@on/{user_name}.save/#"]))
    seen = []
    async with broker:
        async with worker(broker, "d/+", seen, service="billing", user_name="billing"):
            pass
        await broker.publish("d/1", 1, qos=1)
        for topic in ("d/+", "d/#"):
            with pytest.raises(NotAuthorized):
                await worker(broker, topic, [], service="billing", user_name="alerts").start()
        async with worker(broker, "d/#", seen, service="billing", user_name="billing"):
            await until(lambda: seen == [1])


@pytest.mark.parametrize("topic", ["#", "+/1", "locks/door"])
@run_async
async def test_login_cannot_collect_topics_that_it_may_not_read(topic):
    broker = Broker(listen=ANY_PORT)
    broker.login(lambda: Permissions(subscribe=["d/#", "$queue/@on/#"]))
    async with broker:
        with pytest.raises(NotAuthorized, match="may not read all topics"):
            await worker(broker, topic, [], user_name="viewer").start()
        assert await broker.queues.list() == []


@run_async
async def test_services_get_every_message_and_a_clash_is_reported(caplog):
    async with Broker(listen=ANY_PORT) as broker:
        seen = []
        async with worker(broker, "t", seen, service="billing"), worker(broker, "t", seen, service="alerts"):
            await broker.publish("t", 1)
            await until(lambda: seen == [1, 1])
        remotes = [RemoteBroker(broker.addresses[0]) for _ in range(2)]
        for remote, file in zip(remotes, ["billing.py", "alerts.py"], strict=True):
            remote.on("t")(types.FunctionType((lambda: None).__code__, {"__file__": file}, "handle"))
        async with remotes[0], remotes[1]:
            await broker.sweep()
    assert "different functions, in 'alerts.py' and 'billing.py'" in caplog.text


@run_async
async def test_operator_sees_the_work_of_a_handler_and_moves_its_backlog():
    token = "a-token-for-this-test"

    def get(path):
        request = urllib.request.Request(
            broker.http_address.rstrip("/") + path, headers={"Authorization": f"Bearer {token}"}
        )
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as answer:
            return answer.read().decode()

    seen = []
    async with Broker(Config(http=Http(listen="127.0.0.1:0", token=token)), listen=ANY_PORT) as broker:
        remote = RemoteBroker(broker.addresses[0])

        @remote.on("t")
        def old(number: int):
            if not number:
                raise Reject("no reading")
            seen.append(number)

        async with remote:
            await broker.publish("t", 0)
            await broker.publish("t", 1)
            await until(lambda: seen)
        await broker.publish("t", 2)
        metrics = await asyncio.to_thread(get, "/metrics")
        for name, value in [("calls", "2"), ("failures", "1"), ("dead_letters", "1"), ("call_seconds", "")]:
            assert f'pybroker_handler_{name}_total{{queue="@on/old/t"}} {value}' in metrics
        [listed] = json.loads(await asyncio.to_thread(get, "/api/v1/handlers"))["items"]
        assert (listed["calls"], listed["lag"], listed["dead_letters"], listed["active"]) == (2, 1, 1, False)
        async with worker(broker, "t", seen):
            await broker.publish("t", 3)
            await until(lambda: 3 in seen)
            command = f"-m broker ctl --url {broker.http_address} move @on/old/t @on/save/t"
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                *command.split(),
                env=os.environ | {"PYBROKER_HTTP_TOKEN": token},
                stdout=asyncio.subprocess.PIPE,
            )
            output, _ = await process.communicate()
            assert process.returncode == 0 and b"they come after" in output
            await until(lambda: seen == [1, 3, 2])
        assert "no reading" in await asyncio.to_thread(get, "/api/v1/dead-letters/@on%2Fsave%2Ft")


@run_async
async def test_backlog_on_many_topics_is_refilled_in_few_passes_with_pauses(monkeypatch):
    """A pass looks at every parked lane. The pauses are only noted, so that the counts depend on no clock."""
    topics = 1500
    rounds = 6
    released = asyncio.Event()
    seen = []
    pauses = []  # after each pass
    plan_parked = lane_window.LaneWindow._plan_parked

    def count_pass(window, *arguments):
        pauses.append(0)
        return plan_parked(window, *arguments)

    async def note_pause(seconds):
        if pauses and not pauses[-1]:
            pauses[-1] = seconds
        await asyncio.sleep(0)

    monkeypatch.setattr(lane_window, "WINDOW_PLACES", 4 * topics)
    monkeypatch.setattr(lane_window, "sleep", note_pause)
    monkeypatch.setattr(lane_window.LaneWindow, "_plan_parked", count_pass)
    broker = Broker(listen=[])

    @broker.on("+")
    async def save(number: int):
        await released.wait()
        await asyncio.sleep(0)
        seen.append(number)

    async with broker:
        for number in range(rounds * topics):
            await broker.publish(str(number % topics), number, qos=1)
        released.set()
        await until(lambda: len(seen) == rounds * topics)
    assert 0 < len(pauses) <= 2 * rounds
    assert pauses[0] >= 0.01

"""A passing failure costs no message: every consumer meets every hook's outage, and restarts.

`rows.py` has the consumers, `columns.py` the failures, and `cell.py` the one oracle.
`make compare` plays generated sites with the same consumers, on the same `site.py`.
"""

import ast
import asyncio
from functools import partial
from pathlib import Path

import pytest

import broker
from broker.hook.base import EVENTS
from tests.cluster.harness import Cluster
from tests.support.peer import run_async
from tests.system.outages.cell import Cell
from tests.system.outages.columns import COLUMNS, MOMENTS
from tests.system.outages.hooks import DECISIONS, DELIVERY_EVENTS, NOTIFICATIONS
from tests.system.outages.rows import ROWS

CELLS_AT_ONCE = 6

# Each class that takes messages has a row, or None if it holds no acknowledged message for a consumer.
HOLDERS = {
    "Session": "session",
    "Groups": "shared",
    "Consumer": "consumer",
    "NodeConsumer": "group",
    "SessionFeed": "stream",
    "LocalFeed": "consumer-embedded",
    "LogSink": "consumer",
    "HandlerConsumer": "handler",
    "BridgeBacklog": "bridge-out",
    "CableStreams": "cable",
    "MessageLog": "log",
    "DelayFeed": None,  # moves jobs between logs, which no hook decides on
    **dict.fromkeys(("MessageRouter", "PublishPipeline", "Subscriber", "HookBase")),
    **dict.fromkeys(("Bridge", "CommandGuard", "ReplyTopics", "Tracer", "TrafficSampler")),
    **dict.fromkeys(("FaultInjector", "History", "LocalInbox", "LocalSubscription", "RemoteSubscription")),
}


def takes_messages(definition):
    methods = [each for each in definition.body if isinstance(each, ast.FunctionDef)]
    return {"Feed", "TopicSink", "BaseConsumer"}.intersection(map(ast.unparse, definition.bases)) or any(
        each.name in ("deliver", "on_taken") and "message" in ast.unparse(each.args) for each in methods
    )


def test_every_consumer_has_a_row():
    modules = [ast.parse(file.read_bytes()) for file in Path(broker.__file__).parent.rglob("*.py")]
    classes = [each for module in modules for each in module.body if isinstance(each, ast.ClassDef)]
    assert {each.name for each in classes if takes_messages(each)} ^ HOLDERS.keys() == set()
    assert set(HOLDERS.values()) - {None} <= ROWS.keys()


def test_every_event_has_a_column():
    assert sorted([*DECISIONS, *NOTIFICATIONS]) == sorted(EVENTS)


@pytest.fixture
def run_cells(tmp_path, record_property):
    """Return a function that runs cells, each named as "ROW COLUMN [EVENT]", and reports all that fail."""
    places = asyncio.Semaphore(CELLS_AT_ONCE)

    async def run_one(name, nats_url, options):
        row, column, *events = name.split()
        events = {"notifications": NOTIFICATIONS, "all": EVENTS}.get("".join(events), events)
        cell = Cell(tmp_path / name.replace(" ", "_"), ROWS[row](), events, nats_url)
        async with places, cell.cleanup:
            await COLUMNS[column](cell, **options)
            await cell.judge()
        return cell.database.asked

    async def run(*names, nats_url=None, **options):
        record_property("cells", len(names))
        cells = (run_one(name, nats_url, options) for name in names)
        results = dict(zip(names, await asyncio.gather(*cells, return_exceptions=True), strict=True))
        failed = [f"{name}: {each!r}" for name, each in results.items() if isinstance(each, BaseException)]
        if failed:
            pytest.fail("\n".join(failed), pytrace=False)
        return set().union(*results.values())

    return run


@pytest.mark.parametrize(
    "name",
    [
        "session reconnection user_may_receive",
        "session-3.1.1 ask_again can_read",
        "session bad-message can_read",
        "session withdrawn-kill can_read",
        "shared reconnection on_publish_deliver",
        "consumer bug on_publish_deliver",
        "consumer-embedded draining can_read",
        "group reload may_join_group",
        "group bad-message user_may_receive",
        "group-remote declared user_may_receive",
        "group-remote stops-limit-3",
        "stream draining can_read",
        "handler-remote new-process on_subscribe",
        "bridge-in draining on_taken",
        "cable start on_subscribe",
        "cable draining on_publish_deliver",
    ],
)
@run_async
async def test_sample(run_cells, name):
    assert await run_cells(name) == set(name.split()[2:])


@pytest.mark.full
@pytest.mark.parametrize("column", [*MOMENTS, "declared"])
@pytest.mark.parametrize("row", ROWS)
@run_async
async def test_outage(run_cells, row, column):
    """A healthy run shows which events the broker calls. Each of those then fails alone."""
    asked = await run_cells(f"{row} {column} all", error=None)
    events = {"notifications" if event in NOTIFICATIONS else event for event in asked}
    await run_cells(*(f"{row} {column} {event}" for event in sorted(events)))


@pytest.mark.full
@pytest.mark.parametrize("row", ROWS)
@run_async
async def test_message_that_always_fails(run_cells, row):
    events = await run_cells(f"{row} draining all", error=None)
    events &= {"on_accepted", "on_taken", "store_retained"} if row == "bridge-in" else DELIVERY_EVENTS
    if not ROWS[row]().has_own_topics:
        events &= {"on_publish_deliver"}  # the others cannot tell this row's messages apart
    await run_cells(*(f"{row} {column} {event}" for column in ("bad-message", "bug") for event in events))


@pytest.mark.full
@pytest.mark.parametrize("row", ROWS)
@run_async
async def test_restarts(run_cells, row):
    columns = ["stops", "kills"]
    if ROWS[row]().kind == "queue":
        columns += ["stops-limit-3", "kills-limit-3"]
    if ROWS[row]().kind == "session" or row == "consumer":
        events = ("can_read", "user_may_receive")
        columns += [f"withdrawn-{end} {event}" for end in ("stop", "kill") for event in events]
    await run_cells(*(f"{row} {column}" for column in columns))


@pytest.mark.full
@pytest.mark.parametrize(
    "row", ["session", "shared", "consumer", "group", "group-remote", "stream", "handler-remote", "cable"]
)
@run_async
async def test_two_nodes(run_cells, row, tmp_path_factory):
    moments = ("reconnection", "ask_again", "start")
    columns = [f"{moment} {event}" for moment in moments for event in sorted(DELIVERY_EVENTS)]
    columns.append("withdrawn-stop can_read" if ROWS[row]().kind == "session" else "stops-limit-3")
    with Cluster(tmp_path_factory.mktemp("nats")) as cluster:
        run = partial(run_cells, nats_url=cluster.servers[0].url)
        await run(*(f"{row} {column}" for column in columns))

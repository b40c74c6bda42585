"""The consumers of generated sites, with default settings, and the errors that their calls raise."""

import asyncio
import builtins
import json
import sqlite3
from functools import partial

import sqlalchemy

from broker import Reject, Unavailable
from tests.system.outages.rows import ROWS, Forward, Handler, Mqtt


class HttpError(Exception):
    def __init__(self, status_code):
        super().__init__(f"the API answered {status_code}")
        self.status_code = status_code


def make_error(guise):
    if guise.isdigit():
        return HttpError(int(guise))
    if guise.startswith("SQLITE_"):
        error = (sqlite3.IntegrityError if "CONSTRAINT" in guise else sqlite3.OperationalError)(guise)
        error.sqlite_errorname = guise
        error.sqlite_errorcode = getattr(sqlite3, guise)
        return error
    if guise == "JSONDecodeError":
        return json.JSONDecodeError("Expecting value", "<html>", 0)
    return ({"Reject": Reject, "Unavailable": Unavailable} | vars(builtins))[guise]("the call has failed")


class PlainHandler(Handler):
    def define(self, site, broker):
        loop = asyncio.get_running_loop()

        @broker.on("data/+")
        def save(number: int):
            asyncio.run_coroutine_threadsafe(site.work(number, inside=broker), loop).result()


class Results(Mqtt):
    """A handler publishes a result for each message, and a session reads those."""

    topic_filter = "results/#"

    def define(self, site, broker):
        @broker.on("data/{name}")
        async def convert(name: str, payload: bytes):
            await broker.publish(f"results/{name}", payload)


class FailingForward(Forward):
    """Its inserts fail in the driver, because SQLite would wait for a real lock in real time."""

    async def prepare(self, site):
        loop = asyncio.get_running_loop()

        def execute_many(cursor, statement, rows, context):
            if statement.startswith("INSERT"):
                columns = [name.strip('" ') for name in statement.partition("(")[2].split(")")[0].split(",")]
                numbers = [int(row[columns.index("payload")]) for row in rows]
                asyncio.run_coroutine_threadsafe(site.call(numbers, inside=site.broker), loop).result()

        def execute(cursor, statement, row, context):
            execute_many(cursor, statement, [row], context)

        sqlalchemy.event.listen(sqlalchemy.Engine, "do_executemany", execute_many)
        sqlalchemy.event.listen(sqlalchemy.Engine, "do_execute", execute)


OWN_ROWS = {
    "handler": partial(Handler, options={}),
    "handler-plain": PlainHandler,
    "handler-batch": partial(ROWS["handler-batch"], options={"batch": 50}),
    "handler-remote": partial(ROWS["handler-remote"], options={}),
    "handler-results": Results,
    "forward": FailingForward,
    "follower": ROWS["broadcast"],
}


def make_row(site):
    row = (ROWS | OWN_ROWS)[site["consumer"]]()
    if site["consumer"].startswith("session"):
        row.qos = 2 if site["qos"] in ("2", "mixed") else 1
    if site["consumer"].startswith("group"):
        row.topic = "data/{}"
        row.has_own_topics = True
        row.settings = ROWS["group"]().settings
    return row

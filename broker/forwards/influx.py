"""Post batches of points to InfluxDB, or to another server that reads its line protocol.

A server may save the good points of a request that it refuses, and does not say reliably which those are.
So a refusal fails the whole call, and the handler tries halves until the refused point is alone. That is
safe, because a point with the same tags and time replaces itself.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Iterator
from urllib.parse import parse_qsl

from broker.config.forward import Forward
from broker.errors import ConfigError, Reject, Unavailable
from broker.forwards.answers import Answer
from broker.forwards.destination import Destination
from broker.forwards.endpoint import HttpApi, HttpEndpoint
from broker.forwards.points import Point, PointMaker
from broker.forwards.sources import TIME
from broker.forwards.upload_window import UploadWindow
from broker.outgoing.secrets import split_url
from broker.packet.message import Message
from broker.runtime.diagnostics import quote

BATCH_MESSAGES = 1000
REQUEST_CHARACTERS = 500_000  # a request ends with the line that reaches this size, or fills the window
MAX_REMEMBERED_CHARACTERS = 1_000_000  # of the latest lines, which is about 10,000 series
NANOSECONDS = ("n", "ns", "nanosecond")  # as the versions of the API spell that precision
SAVED = 204  # a login page or the server's own user interface answers 200
TOO_LARGE = 413
REFUSAL_STATUSES = (400, 422)
# A URL without a database gets 400 too, so only these words put the blame on a point.
REFUSED_POINT = re.compile(
    rb"partial write|unable to parse '|field type conflict|line protocol|parsing failed"
)
TYPE_CONFLICT = re.compile(rb"type conflict|invalid column type")
NO_POINTS = re.compile(rb"requires points|write was empty")  # from InfluxDB 2 and 3
LINE_PROTOCOL = HttpApi(
    content_type="text/plain; charset=utf-8",
    value_setting="tags",
    public_parameters=("db", "rp", "org", "bucket", "precision"),
    answer_characters=700,  # the reason follows a copy of the line
)


class Influx(Destination):
    def __init__(self, forward: Forward, secret: str, url: str) -> None:
        super().__init__(forward, secret)
        for name, value in parse_qsl(split_url(url).query):
            if name == "precision" and value not in NANOSECONDS:
                raise ConfigError("times are sent in nanoseconds, so remove `precision` from the URL")
        self._points = PointMaker(forward)
        self._latest_points: dict[str, Point] = {}  # by series
        self._remembered_characters = 0
        self._window = UploadWindow(forward.timeout)
        self._endpoint = HttpEndpoint(self, url, "InfluxDB", LINE_PROTOCOL)
        self.skip_empty_calls(self._points.make)
        self.add_handler(
            self._save,
            batch=BATCH_MESSAGES,
            concurrency=forward.concurrency,
            on_failure="wait",
            keep_expired=True,
        )

    def __str__(self) -> str:
        return f"the measurement {self._points.measurement} in {self._endpoint}"

    def describe_latest_answer(self) -> str | None:
        return self._endpoint.describe_latest_answer()

    def inspect(self) -> list[str]:
        """Post no points. The server still checks the login and the database."""
        answer = self._endpoint.post_blocking(b"")
        if answer.status != SAVED and not NO_POINTS.search(answer.body):
            raise self._outage(answer)
        return self._endpoint.notes

    async def close(self) -> None:
        self.is_closed = True
        await self._endpoint.close()

    async def _save(self, forwarded_messages: list[Message]) -> None:
        with self.record_call(len(forwarded_messages)) as tally:
            tally.saved = 0
            remaining = iter(forwarded_messages)
            nulls: Counter[str] = Counter()
            reasons: dict[str, str] = {}
            is_full = True
            while is_full:
                points, is_full = await asyncio.to_thread(self._fill_request, remaining)
                if written := [each for each in points if each.line]:
                    body = "".join(each.line for each in written).encode()
                    async with self._window.reserve(len(body)):
                        await self._endpoint.post(body, {}, self._judge)
                    self._record_points(written)
                    tally.saved += len(written)
                for point in points:
                    if point.nulls:
                        nulls.update(point.nulls.keys())
                        reasons |= point.nulls
            for name, reason in reasons.items():  # only now, because a failed call is repeated
                self.record_nulls(name, reason, nulls[name])

    def _fill_request(self, remaining: Iterator[Message]) -> tuple[list[Point], bool]:
        """Return the next points, and whether they fill a request. Raise Reject."""
        points = []
        size = 0
        limit = min(REQUEST_CHARACTERS, self._window.size)
        for message in remaining:
            if point := self._points.make(message):
                points.append(point)
                size += len(point.line)
                if size >= limit:
                    return points, True
        return points, False

    def _record_points(self, points: list[Point]) -> None:
        named = [*self.forward.tags, *(self.forward.fields or self.forward.types)]
        empty = named if self.latest_row is None else self.empty_columns
        self.empty_columns = [name for name in empty if not any(name in each.row for each in points)]
        self.latest_row = points[-1].row
        if self.forward.time.strip() != TIME:  # a topic's messages never share a time of arrival
            for point in points:
                self._compare_with_latest(point)

    def _compare_with_latest(self, point: Point) -> None:
        """Report a point that has replaced a value, because the server merges the two points silently."""
        latest = self._latest_points.get(point.series)
        if latest is not None and latest.time == point.time:
            changed = [name for name, value in point.row.items() if latest.row.get(name, value) != value]
            if changed:
                self.record_doubt(
                    "replaced",
                    f"a message on {quote(point.row['topic'])} has replaced the field {quote(changed[0])} "
                    "of an earlier point with the same tags and time; add a tag for the device, or remove "
                    "`time` to use the time of arrival",
                )
        self._latest_points[point.series] = point
        self._remembered_characters += len(point.line) - (len(latest.line) if latest else 0)
        if self._remembered_characters > MAX_REMEMBERED_CHARACTERS:
            self._latest_points = {point.series: point}
            self._remembered_characters = len(point.line)

    def _judge(self, answer: Answer) -> None:
        is_refused = answer.status in REFUSAL_STATUSES and REFUSED_POINT.search(answer.body)
        if is_refused or answer.status == TOO_LARGE:
            advice = " (state the field's type in `types`)" if TYPE_CONFLICT.search(answer.body) else ""
            raise Reject(self._endpoint.describe(answer) + advice)
        if answer.status != SAVED:
            raise self._endpoint.find_pause(answer) or self._outage(answer)

    def _outage(self, answer: Answer) -> Unavailable:
        text = self._endpoint.describe(answer)
        if answer.status < 400 or b"page not found" in answer.body:
            text += f"; a write gets {SAVED}, so check that `to` is the whole write URL"
        may_be_one_point = answer.status in (*REFUSAL_STATUSES, 500)
        return Unavailable(text, stops_all=not may_be_one_point)

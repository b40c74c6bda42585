"""A count or a sum is exact, or the run says why it may not be."""

import json
import shutil
import sys
import time
from contextlib import ExitStack
from itertools import count, product
from unittest import mock
from zlib import crc32

import paho.mqtt.client as paho
import pytest

from broker.message_log.line import EventRecord, MessageRecord, Publisher, format_gap, format_message
from broker.message_log.names import ClosedSegment, hour_folder
from spark import __main__ as command
from spark.gold.caveats import Caveats
from spark.gold.sensors import Sensors
from spark.pipeline import render
from spark.progress import Progress
from spark.silver.tables import Silver
from spark.tools.logfiles import write_log
from tests.spark import report_sample
from tests.spark.decoding import NOON, SECOND
from tests.spark.lake import Lake
from tests.spark.test_follow import Script
from tests.support.waiting import wait_until
from tests.system.faults.daemon import restartable

FULL = pytest.mark.full
HOUR = 3600 * SECOND
NONE = {
    "unclean_stops": 0,
    "last_recovery": None,
    "possible_repeats": 0,
    "stops_with_ack": 0,
    "not_logged": 0,
}
STOPPED = {"unclean_stops": 2, "last_recovery": {"node": "n1", "time": "2026-11-27T21:05:00"}}
TIMED = {"ts": NOON // SECOND, "v": 1}


def message(payload, *, dup=False, topic="t", at=NOON):
    return MessageRecord(at, topic, 4 + dup, Publisher("c", 1, 5), json.dumps(payload).encode())


def start(lake, epoch, *messages, recovers=False, at=NOON):
    """Log one run of a broker. After a kill, it recovers a segment of each kind."""
    states = ["recovered", "recovered"] * recovers + ["opened"]
    events = [EventRecord(at, "log", fields=(("st", state),)) for state in states]
    write_log([*events, *messages], lake.log, node="n1", epoch=epoch)


def updated(lake, *rules):
    pipeline = lake.pipeline(*rules)
    pipeline.ingest(lake.log)
    pipeline.decode()
    return pipeline.update_sensors()["caveats"]


def caveats_of(lake):
    tables = lake.pipeline().lake
    return Caveats(tables, Sensors(tables, Silver(tables)))


def hour(number):
    return time.strftime("%Y-%m-%dT%H", time.gmtime((NOON + number * HOUR) // SECOND))


@pytest.mark.parametrize("format", ["html", "table"])
@pytest.mark.parametrize(
    ("found", "words"),
    [
        (STOPPED, "2 unclean stops"),
        (STOPPED | {"stops_with_ack": 1}, "before 1 of them may be missing"),
        ({"possible_repeats": 1}, "1 message may count twice"),
        ({"not_logged": 57}, "lack 57 messages"),
    ],
)
def test_the_report_names_a_caveat(format, found, words):
    report = report_sample.full(audit=[report_sample.book("messages")])
    shown = render(report | {"caveats": NONE | found}, format)
    assert words in shown and "may be inexact" in shown
    assert "Audit passed" not in shown
    assert render(report | {"caveats": NONE}, format) == render(report, format)


@pytest.mark.parametrize("format", ["html", "table"])
def test_stops_with_ack_get_one_line_and_no_badge(format):
    report = report_sample.full() | {"caveats": NONE | STOPPED | {"stops_with_ack": 2}}
    shown = render(report, format)
    assert "QoS 0 messages may be missing" in shown and "may be inexact" not in shown
    report["caveats"]["possible_repeats"] = 1
    shown = render(report, format)
    assert "QoS 0 messages may be missing" in shown and "may be inexact" in shown


def test_the_killed_runs_own_fsync_decides(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    for fsync in ("interval", "auto", "ack", "none"):
        settings = (f"message_log.path={lake.log}", f"message_log.fsync={fsync}")
        with restartable(tmp_path / "broker.db", *settings) as broker:
            earlier = set(lake.log.glob("v1/open/kind=events/*"))
            broker.start()

            def has_opened(earlier=earlier):
                files = set(lake.log.glob("v1/open/kind=events/*")) - earlier
                return any(b'"opened"' in file.read_bytes() for file in files)

            wait_until(has_opened)
            broker.kill()
    found = updated(lake)
    assert (found["unclean_stops"], found["stops_with_ack"]) == (3, 2)


def test_messages_that_the_log_dropped_draw_the_notice(spark, tmp_path, capsys):
    lake = Lake(spark, tmp_path)
    lines = [format_message(0, message(1)), format_gap(1, NOON, 50)]
    for first, at, data in ((0, NOON, b"".join(lines)), (2, NOON + HOUR, format_gap(2, NOON + HOUR, 7))):
        folder = hour_folder(lake.log, "messages", at)
        folder.mkdir(parents=True)
        last = first + data.count(b"\n") - 1
        (folder / ClosedSegment("n1", 1, first, last, crc32(data)).name).write_bytes(data)
        found = updated(lake)
    assert "The tables lack 57 messages" in capsys.readouterr().err
    assert found == NONE | {"not_logged": 57}
    assert caveats_of(lake).summary(hour(1), None)["not_logged"] == 7
    progress = Progress(lake.out / "gold/_sensors/caveats")
    progress.notes = {name: progress.notes[name] for name in ("marks", "stops", "repeats")}  # as in 0.10.0
    progress.save()
    assert lake.pipeline().report(tmp_path / "report.html")["caveats"] == found
    assert "Sums may be inexact" in (tmp_path / "report.html").read_text()


def test_a_caveat_does_not_hide_a_failed_audit_or_deny_a_loss():
    page = render(report_sample.full() | {"ok": False, "drops": [], "caveats": NONE | STOPPED}, "html")
    assert "Audit failed" in page and "unclean stops" in page
    assert "Nothing was dropped" not in page


def test_stops_and_repeats_belong_to_their_hours(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    later = NOON + 3 * HOUR
    start(lake, 1, message(1, at=NOON - HOUR))
    start(lake, 2, message(TIMED), message(TIMED, dup=True), message(1))
    start(lake, 3, message({"a": 1, "b": 2}, dup=True, at=later), recovers=True, at=later)
    found = updated(lake)
    assert (found["unclean_stops"], found["possible_repeats"]) == (1, 1)
    assert found["last_recovery"]["time"].startswith(hour(3))
    caveats = caveats_of(lake)
    assert caveats.summary(None, hour(0)) == caveats.summary(hour(4), None) == NONE
    assert caveats.summary(hour(0), hour(1)) == found | {"possible_repeats": 0}
    with mock.patch("spark.tables.parquet.read_files", side_effect=AssertionError("nothing has changed")):
        caveats.refresh()
    shutil.rmtree(lake.out / "gold/_sensors/caveats")  # as in the tables of 0.9.0
    assert updated(lake) == found


@FULL
def test_caveats_follow_the_rules_and_deletions(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    rule = {"name": "all", "filter": "#", "format": "auto", "repeats": "keep"}
    start(lake, 1, message(TIMED), message(TIMED, dup=True), recovers=True)
    assert updated(lake, rule)["possible_repeats"] == 1
    lake.pipeline().redo()
    assert updated(lake)["possible_repeats"] == 0
    lake.pipeline().delete(before=hour(48)[:10])
    assert updated(lake) == NONE


@FULL
@pytest.mark.parametrize("is_terminal", [False, True])
def test_follow_names_each_stop_once(spark, tmp_path, monkeypatch, capsys, is_terminal):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    monkeypatch.setattr(command, "REPORT_PAUSE_FACTOR", 0)
    monkeypatch.setattr(command, "REPORT_TRIGGERS", 0)
    lake = Lake(spark, tmp_path)
    flags = ["--log", str(lake.log), "--out", str(lake.out), "--sensors-only"]

    def steps():
        start(lake, 2, message(1, dup=True))
        yield False
        start(lake, 3, recovers=True, at=NOON + SECOND)
        yield False

    def notices(*more):
        assert command.main([*flags, *more]) == 0
        printed = "".join(capsys.readouterr())
        return printed.count("1 unclean stop"), printed.count("2 unclean stops")

    start(lake, 1, message(1, dup=True), recovers=True)
    monkeypatch.setattr("spark.pipeline.Ending", lambda: Script(steps()))
    assert notices("--follow") == (1, 1)
    assert notices() == (0, 1)


def publish_through_kills(broker, has_times):
    """Return the values that each of eight clients has sent. All are acknowledged."""
    clients = {}
    values = []
    receipts = []
    numbers = count()

    def publish():
        for _ in range(25):
            seq = next(numbers)
            values.append(seq % 7)
            stated = {"ts": time.time_ns() // 1_000_000} if has_times else {}
            for (qos, name), client in clients.items():
                client.publish(name, json.dumps({"seq": seq, "v": values[-1], **stated}), qos)

    def settle():
        wait_until(lambda: len(receipts) == len(clients) * len(values))

    with ExitStack() as stack:
        for qos, letter in product((1, 2), "abcd"):
            name = f"qos{qos}/{letter}"
            client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, clean_session=False)
            client.on_publish = lambda *_: receipts.append(None)
            client.reconnect_delay_set(0.05, 0.2)
            client.connect(broker.host, broker.port)
            client.loop_start()
            stack.callback(client.loop_stop)
            stack.callback(client.disconnect)
            clients[qos, name] = client
        for _ in range(5):
            publish()
            settle()
            time.sleep(0.5)  # the log writes the events of this start
            publish()
            broker.kill()
            broker.start()
        settle()
    return values


@FULL
@pytest.mark.parametrize(("fsync", "has_times"), [("auto", True), ("auto", False), ("interval", True)])
def test_after_five_kills_sums_are_exact_or_the_run_warns(spark, tmp_path, capsys, fsync, has_times):
    lake = Lake(spark, tmp_path)
    settings = (f"message_log.path={lake.log}", f"message_log.fsync={fsync}")
    with restartable(tmp_path / "broker.db", *settings) as broker:
        broker.start()
        assert broker.stop() == 0  # is not counted
        broker.start()
        values = publish_through_kills(broker, has_times)
        assert broker.stop() == 0
    page = tmp_path / "report.html"
    assert command.main(["--log", str(lake.log), "--out", str(lake.out), "--output", str(page)]) == 0
    assert any(row["dup"] for row in lake.rows("bronze/messages"))
    for shown in (capsys.readouterr().err, page.read_text()):
        assert "5 unclean stops" in shown
        assert ("may count twice" in shown) == (not has_times)
        assert ("QoS 0 messages may be missing" in shown) == (fsync == "auto")
        assert ("may be inexact" in shown) == (fsync != "auto" or not has_times)
    if fsync == "auto" and has_times:
        intervals = lake.pipeline().table("gold/intervals").where("field = 'v'")
        totals = intervals.groupBy("series").sum("count", "sum").collect()
        assert [row[1:] for row in totals] == [(len(values), sum(values))] * 8

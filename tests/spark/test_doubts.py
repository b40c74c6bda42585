"""Topics that `auto` misreads are noticed, and the suggested rules correct them."""

import json
import random
import tomllib
import uuid
from datetime import UTC, datetime

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from spark.silver.doubts import Doubt, advice, find_doubts
from spark.silver.rules import rules_of
from spark.tools.samples import Options, messages
from tests.spark.decoding import NOON, SECOND, decoded

T = NOON // SECOND - 60


def noise(n, scale=0.3):
    return round(random.Random(n).gauss(0, scale), 2)


def pick(n, *choices):
    return random.Random(f"pick {n}").choice(choices)


def two(n):
    """Return the reading of a room or of a freezer, in turn."""
    return (20.5, -18.5)[n % 2] + (n and noise(n))


def run(make, count=40):
    return [each if isinstance(each, str) else json.dumps(each) for each in map(make, range(count))]


def pasted(doubts):
    text = "\n\n".join(["builtin = true", *(each["rule"] for each in advice(doubts))])
    return rules_of(tomllib.loads(text))


# The kinds of doubt, a function from a message's number to its payload, and the corrected first message.
MISREAD = {
    "text label": (
        "mixed",
        lambda n: {"where": "ab"[n % 2], "t": two(n), "ts": T + n, "pump": "ON", "mac": "m"},
        [("t mac=m where=a", "t", 20.5, T), ("t mac=m where=a", "pump", 1, T)],
    ),
    "similar sensors": (
        "mixed",
        lambda n: {"q": pick(n, "a", "b", "c") if n else "a", "t": 20 + (n and noise(n))},
        [("t q=a", "t", 20, None)],
    ),
    "integer label": ("mixed", lambda n: {"k": 3 + n % 2, "t": two(n)}, [("t k=3", "t", 20.5, None)]),
    "plain id": ("mixed", lambda n: {"id": n % 2, "t": two(n)}, [("t id=0", "t", 20.5, None)]),
    "nested label": (
        "mixed",
        lambda n: {"meta": {"room": "ab"[n // 15 % 2]}, "t": 20 + n},
        [("t meta.room=a", "t", 20, None)],
    ),
    "two labels": (
        "mixed",
        lambda n: {"room": "ab"[n // 2 % 2], "what": "xy"[n % 2], "r": two(n)},
        [("t room=a what=x", "r", 20.5, None)],
    ),
    "label in a list": (
        "mixed",
        lambda n: {"b": 3, "items": [{"q": "ab"[n % 2], "x": two(n)}]},
        [("t q=a", "x", 20.5, None), ("t", "b", 3, None)],
    ),
    "label in a known shape": (
        "mixed",
        lambda n: {"ts": T + n, "values": {"room": "ab"[n % 2], "t": two(n)}},
        [("t values.room=a", "room", "a", T), ("t values.room=a", "t", 20.5, T)],
    ),
    "awkward key": (
        "mixed",
        lambda n: {'a"\\\x1b\x7f': "ab"[n % 2], "t": two(n)},
        [("t 'a\"\\\\\\x1b\\x7f'=a", "t", 20.5, None)],
    ),
    "counter": (
        "split",
        lambda n: {"time": T + n, "model": "PM", "id": 1001 + n, "kw": 4.2},
        [("t model=PM", "id", 1001, T), ("t model=PM", "kw", 4.2, T)],
    ),
    "only tag": ("split", lambda n: {"idx": n, "t": 1}, [("t", "idx", 0, None), ("t", "t", 1, None)]),
    "one curve": (
        "split",
        lambda n: {"node_id": n, "t": n / 10},
        [("t", "node_id", 0, None), ("t", "t", 0, None)],
    ),
    "unknown time key": (
        "time",
        lambda n: {"measured_at": datetime.fromtimestamp(T + n, UTC).isoformat(), "t": 1},
        [("t", "measured_at", "2026-11-27T11:59:00+00:00", T), ("t", "t", 1, T)],
    ),
    "collectd": ("text", lambda n: f"{T + n}.5:{1714962432 + n}\0", [("t", "v1", 1714962432, T + 0.5)]),
    "csv": (
        "text",
        lambda n: f"21.5,{n},7",
        [("t", "v1", 21.5, None), ("t", "v2", 0, None), ("t", "v3", 7, None)],
    ),
    "csv header": ("text", lambda n: f"time;t\r\n{T + n};21,5", [("t", "t", 21.5, T)]),
    "csv of sensors": ("text mixed", lambda n: f"{'ab'[n % 2]},{two(n)}", [("t v1=a", "v2", 20.5, None)]),
    "xml": (
        "text",
        lambda n: f'<?xml version="1.0"?>\n<r id="a">\n <t>{21.5 + n}</t>\n <h>40</h>\n</r>',
        [("t", "id", "a", None), ("t", "t", 21.5, None), ("t", "h", 40, None)],
    ),
    "pairs": ("text", lambda n: f"T={21 + n},5 H=40%", [("t", "T", 21.5, None), ("t", "H", 40, None)]),
    "two pairs": ("text", lambda n: f"T={20.1 + n} H=49.8", [("t", "T", 20.1, None), ("t", "H", 49.8, None)]),
    "label and number": ("text", lambda n: f"Temp: {21.5 - n}", [("t", "Temp", 21.5, None)]),
    "decimal comma": ("text", lambda n: f"{21 + n},5", [("t", "value", 21.5, None)]),
    "unit": ("text", lambda n: "offline" if n == 5 else "21.5 C", [("t", "value", 21.5, None)]),
    "unit in JSON": (
        "text",
        lambda n: {"t": f"{21.5 + n} C", "rssi": -70, "ts": T},
        [("t", "t", 21.5, T), ("t", "rssi", -70, T)],
    ),
    "unit and label": (
        "text mixed",
        lambda n: {"room": "ab"[n % 2], "t": f"{two(n):.1f} C"},
        [("t room=a", "t", 20.5, None)],
    ),
}


@pytest.mark.parametrize(("kinds", "make", "corrected"), MISREAD.values(), ids=MISREAD)
def test_the_suggested_rule_corrects_the_series(kinds, make, corrected):
    payloads = run(make)
    doubts = find_doubts("t", payloads)
    assert [doubt.kind for doubt in doubts] == kinds.split()
    assert decoded(payloads[0], *pasted(doubts)) == corrected
    [suggestion] = advice(doubts)
    assert all(doubt.message in suggestion["message"] for doubt in doubts)


@pytest.mark.full
def test_one_file_holds_the_rules_for_all_topics():
    doubts = [doubt for name, case in MISREAD.items() for doubt in find_doubts(name, run(case[1]))]
    rules = pasted(doubts)
    for name, (_, make, corrected) in MISREAD.items():
        expected = [(name + series[1:], *rest) for series, *rest in corrected]
        assert decoded(run(make, 1)[0], *rules, topic=name) == expected


@pytest.mark.parametrize(
    "payload", ["1448840558.555:1714962432", "a,1.5", "<t>1</t>", "21,5", "21.5 C", '{"t":"21.5 C"}']
)
def test_one_message_is_enough_to_notice_text(payload):
    [doubt] = find_doubts("t", [payload])
    assert (doubt.kind, doubt.sample) == ("text", payload)
    assert doubt.settings


@pytest.mark.parametrize(
    ("kind", "make"),
    [
        ("split", lambda n: {str(T + n): 6.9}),
        ("words", lambda n: pick(n, "online", "offline")),
        ("words", lambda n: {"state": "online"}),
        ("text", lambda n: "v1.2.3"),
        ("text", lambda n: f"{20 + n % 3},{40 + n % 7}"),
        ("text", lambda n: f"2026-11-27T12:00:{n:02}Z"),
        ("text", lambda n: f"1,{200 + n} W"),
        ("text", lambda n: pick(n, "900 W", "1.2 kW")),
        ("mixed", lambda n: str(two(n))),
    ],
)
def test_a_doubt_without_a_safe_rule_suggests_none(kind, make):
    doubts = find_doubts("t", run(make))
    assert [(doubt.kind, doubt.settings) for doubt in doubts] == [(kind, "")]
    assert advice(doubts)[0]["rule"] == ""


def numbers_in(payload, doubts):
    points = decoded(payload, *pasted(doubts))
    return [] if isinstance(points, str) else [each[2] for each in points if isinstance(each[2], float)]


@pytest.mark.parametrize("form", ["{}", "{} kWh", "E: {}", "E={} kWh", "<e>{}</e>", "a;{}", '{{"e":"{} W"}}'])
@pytest.mark.parametrize(
    "readings",
    [
        {"1.249,3": 1249.3},
        {"1,249.3": 1249.3},
        {"-1,249.3": -1249.3},
        {"1,249,300": 1249300},
        {"1.249.300,5": 1249300.5},
        {"1,24,930.5": 124930.5},
        {"1 249,3": 1249.3},
        {"1\u202f249,3": 1249.3},
        {"1'249.3": 1249.3},
        {"1,249": 1249},
        {"20,43": 20.43},
        {"1,5e3": 1500},
        {"−5.5": -5.5},
        {"- 5.5": -5.5},
        {"998.5": 998.5, "999.5": 999.5, "1,249.3": 1249.3},
        {"998,5": 998.5, "999,5": 999.5, "1 249,3": 1249.3},
        {"998.5": 998.5, "1,249": 1249, "1,250": 1250},
    ],
    ids=" ".join,
)
def test_a_suggested_rule_never_gives_a_wrong_number(form, readings):
    doubts = find_doubts("t", [form.format(text) for text in readings])
    if any(doubt.settings for doubt in doubts):
        assert numbers_in(doubts[0].sample, doubts)
        for text, number in readings.items():
            assert numbers_in(form.format(text), doubts) in ([], [number])


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le"])
@pytest.mark.parametrize("text", ["18.17", "21,5", "1;22", "T=21.5"])
def test_wide_text_gets_advice_instead_of_a_rule(text, encoding):
    [doubt] = find_doubts("t", [text.encode(encoding).decode()])
    assert "encoding" in doubt.message and not doubt.settings


@pytest.mark.parametrize(
    ("payloads", "numbers"),
    [
        (["20,43"], [20.43]),
        (["Temp: 20,43"], [20.43]),
        (["20,43 40,5"], [20.43, 40.5]),
        (["20,99.5", "20,100.5"], [20, 100.5]),
        (["T 20.1", "T 20.2", "20,43"], [20.43]),
    ],
)
def test_a_suggested_rule_reads_its_own_sample(payloads, numbers):
    doubts = find_doubts("t", payloads)
    assert numbers_in(doubts[0].sample, doubts) == numbers


@pytest.mark.parametrize("form", ["{} {}", "log [{}] T={}", "{};{}", "{},{}", "{1} at {0}"])
@pytest.mark.parametrize(
    ("first", "later"),
    [
        ("2026-12-27 12:06:11", "2027-01-01 00:00:00"),
        ("2026-12-27T12:06:11.250", "2027-01-01T00:00:00"),
        ("2026-12-27T12:06:11+01:00", "2027-07-01T00:00:00+02:00"),
        ("2026-12-27 12:06:11 CET", "2027-07-01 00:00:00 CEST"),
        ("2026-12-27", "2027-01-01"),
        ("20261227T120611", "20270101T000000"),
        ("27.12.2026 12:06", "1.1.2027 0:00"),
        ("12/27/2026 11:06:11 AM", "1/1/2027 1:00:00 PM"),
        ("Dec 27 12:06:11", "Jan  1 00:00:00"),
        ("12:06:11", "00:00:00"),
    ],
)
def test_a_rule_from_one_message_reads_other_times(form, first, later):
    doubts = find_doubts("t", [form.format(first, 20.5)])
    assert numbers_in(form.format(later, -3.5), doubts) == [-3.5]


ORDINARY = {
    "number": lambda n: str(20 + noise(n)),
    "switch": lambda n: ("ON", "OFF")[n % 2],
    "sometimes unavailable": lambda n: "unavailable" if n % 7 == 0 else str(n),
    "switch and power": lambda n: {"relay": ("ON", "OFF")[n % 2], "w": two(n)},
    "flag and power": lambda n: {"relay": n % 2, "w": two(n)},
    "status": lambda n: {"status": pick(n, "washing", "spinning"), "rpm": noise(n)},
    "long phases": lambda n: {"program": ("wash", "spin")[n // 15 % 2], "rpm": two(n // 15) + noise(n)},
    "counters": lambda n: {"seq": n % 4, "id": n, "uptime": 10 * n, "t": 20 + noise(n)},
    "message names": lambda n: {"id": str(uuid.UUID(int=n)), "at": f"12:00:{n:02}", "t": noise(n)},
    "radio": lambda n: {"rssi": pick(n, -70, -71), "bars": pick(n + 99, 3, 4), "t": 20 + noise(n)},
    "two scales": lambda n: {"c": pick(n, 20, 21), "f": pick(n, 68, 69.8)},
    "wind": lambda n: {"wind": pick(n, "N", "NNE", "SW"), "kmh": 9 + noise(n)},
    "codes": lambda n: {"serial": "007", "fw": "1.2.3", "net": pick(n // 20, "4G", "5G"), "t": noise(n)},
    "recognized sensors": lambda n: {"idx": n % 2, "name": "ab"[n % 2], "t": two(n)},
    "large fleet": lambda n: {"device_id": n, "t": 20 + noise(n, 3)},
    "many names": lambda n: {"name": f"tag{n}", "value": noise(n)},
    "kinds of message": lambda n: ({"type": "a", "x": noise(n)}, {"type": "b", "y": noise(n)})[n % 2],
    "broken": lambda n: '{"a":',
}


@pytest.mark.parametrize("count", [1, 2, 5, 12, 60])
@pytest.mark.parametrize("name", ORDINARY)
def test_ordinary_data_raises_no_doubt(name, count):
    assert find_doubts("t", run(lambda n: ORDINARY[name](n + 1), count)) == []


def test_sample_devices_raise_no_false_alarm():
    topics = {}
    for record in messages(Options(messages=6000, devices=60, broken=0, changes_at=3000)):
        if not record.topic_name.startswith("spBv1.0"):
            topics.setdefault(record.topic_name, []).append(record.payload.decode())
    for topic, payloads in topics.items():
        for doubt in find_doubts(topic, payloads[-60:]):
            assert doubt.message.startswith("No message gave a number") and not doubt.settings, doubt


@settings(deadline=None)
@given(st.lists(st.text("12,.;:=<>/ a\"'\\\n\x1b\u202e{}[]", max_size=12), min_size=1, max_size=4))
def test_any_text_gives_printable_advice_that_loads(payloads):
    doubts = find_doubts("a\x1b\"'\\\x7f\x9b/ü", payloads)
    for each in advice(doubts):
        assert "".join(
            [*each["topics"], each["message"], each["sample"], *each["rule"].split("\n")]
        ).isprintable()
        if each["rule"]:
            assert pasted(doubts)[0].topic_filter == doubts[0].topic


def test_advice_merges_topics_and_is_bounded():
    doubts = [Doubt(f"same/{n}", "text", "m", "s", 'format = "text"') for n in range(30)]
    doubts += [Doubt("温度", "mixed", "m", "s", f'format = "json"\nmax_bytes = {n + 1}') for n in range(30)]
    found = json.loads(json.dumps(advice(doubts)))
    assert [each["kind"] for each in found] == ["mixed"] * 12 + ["text"]
    assert (len(found[-1]["topics"]), found[-1]["topic_count"]) == (20, 30)
    assert len(pasted(doubts)[12].other_filters) == 29

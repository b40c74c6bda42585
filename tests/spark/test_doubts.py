"""The rules that are suggested for text, and the form of advice. guesses.py has the other doubts."""

import json
import tomllib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from spark import explain
from spark.silver.doubts import Doubt, advice, doubts_of
from spark.silver.facts import RuleFacts
from spark.silver.findings import Finding
from spark.silver.rules import rules_of
from spark.silver.suggestions import AUTO
from spark.silver.trials import NO_NUMBER, Example, advise_on_text
from tests.spark.decoding import decoded


def find_doubts(topic, payloads):
    found = advise_on_text(payloads)
    findings = [Finding(*found)] if found else []
    return doubts_of(topic, RuleFacts("auto", AUTO, ["#"]), findings, Example("", [], uses_times=False))


def pasted(doubts):
    text = "\n\n".join(
        ["builtin = true", *(each["rule"] or each["possible_rule"] for each in advice(doubts))]
    )
    return rules_of(tomllib.loads(text))


@pytest.mark.parametrize(
    "payload", ["1448840558.555:1714962432", "a,1.5", "<t>1</t>", "21,5", "21.5 C", '{"t":"21.5 C"}']
)
def test_one_message_is_enough_to_notice_text(payload):
    [doubt] = find_doubts("t", [payload])
    assert (doubt.kind, doubt.sample) == ("text", payload)
    assert doubt.settings or doubt.possible


@pytest.mark.parametrize("payloads", [["v1.2.3"], ["2026-11-27T12:00:00Z", "2026-11-27T12:00:01Z"]])
def test_a_doubt_without_a_safe_rule_suggests_none(payloads):
    assert [(each["kind"], each["rule"]) for each in advice(find_doubts("t", payloads))] == [("text", "")]


def test_a_commented_rule_includes_the_ready_one():
    findings = [
        Finding("text", "Text.", "a;1", {"format": "csv", "columns": ["", "t"]}),
        Finding("quality", "A fault.", "", {"faults": {"t": [-127]}}),
    ]
    facts = RuleFacts("auto", AUTO, ["#"])
    ready, commented = doubts_of("t", facts, findings, Example("", [], uses_times=False))
    assert tomllib.loads(ready.settings)["format"] == "csv"
    assert tomllib.loads(commented.possible) == tomllib.loads(ready.settings) | {"faults": {"t": [-127]}}


def test_explain_names_the_paths_that_a_message_lacks(capsys):
    rules = rules_of({"rule": [{"name": "r", "filter": "#", "format": "json", "faults": {"t": [-127]}}]})
    assert explain.explain(rules, "a", b'{"probe":{"t":-127}}') == 0
    assert '"t" in faults matched nothing (similar: "probe.t")' in capsys.readouterr().out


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
    if any(doubt.settings or doubt.possible for doubt in doubts):
        assert numbers_in(doubts[0].sample, doubts)
        for text, number in readings.items():
            assert numbers_in(form.format(text), doubts) in ([], [number])


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le"])
@pytest.mark.parametrize("text", ["18.17", "21,5", "1;22", "T=21.5", "21.5 C", "<t>21</t>", "a 12 b 34"])
def test_wide_text_gets_a_doubt_without_a_rule(text, encoding):
    [doubt] = find_doubts("t", [text.encode(encoding).decode()])
    assert (doubt.message, doubt.settings, doubt.possible) == (NO_NUMBER, "", "")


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
    assert [each["kind"] for each in found] == ["mixed"] * 13 + ["text"]
    assert (len(found[-1]["topics"]), found[-1]["topic_count"]) == (20, 30)
    assert len(pasted(doubts)[12].other_filters) == 29


def test_a_fleet_of_meters_shares_one_doubt_with_a_bounded_list_of_figures():
    [found] = advice([Doubt(f"t{n:02}", "meter", "is off", "", "", figures=[f"m{n}"]) for n in range(80)])
    assert found["figures"] == [*(f"m{n}" for n in range(50)), "and others"]


def test_the_topics_beyond_twelve_warnings_are_named_too():
    found = advice([Doubt(f"t{n:02}", "meter", "is off", "", "", f"max_bytes = {n}") for n in range(15)])
    assert [each["topic_count"] for each in found] == [1] * 12 + [3]
    assert (found[-1]["figures"], found[-1]["warning"]) == (["t12", "t13", "t14"], True)

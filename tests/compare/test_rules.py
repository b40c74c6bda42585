"""Which sites are generated, what counts as worse, and what an intended difference excuses."""

from collections import Counter
from itertools import islice
from pathlib import Path

import pytest

from tests.compare import choices
from tests.compare.__main__ import DEFAULT_SITES
from tests.compare.figures import report_figures
from tests.compare.intended import Intended
from tests.compare.ledger import FIGURES, Ledger, find_worse
from tests.compare.story import Story


def generate(seed, consumers=choices.CONSUMERS):
    return list(islice(choices.generate(seed, list(consumers)), DEFAULT_SITES))


def test_seed_decides_the_sites():
    assert generate("1") == generate("1") != generate("2")


@pytest.mark.parametrize("seed", "123")
def test_default_run_has_each_value_of_each_choice(seed):
    met = {pair for site in generate(seed) for pair in site.items()}
    wanted = {
        (name, value)
        for consumer in choices.CONSUMERS
        for name in choices.CHOICES.keys() - {"luck", "bad_as"}
        for value in choices.list_values(name, consumer)
    }
    assert wanted - met == set()


def test_printed_site_is_the_site_that_was_played():
    for site in generate("1"):
        assert choices.parse(choices.describe(site)) == site


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("topic=3", "unknown choice 'topic'; the choices are consumer, "),
        ("consumer=hook", "consumer cannot be 'hook'; its values are handler, "),
        (
            "consumer=session outage=503",
            "outage cannot be '503' for consumer=session; its values are none, cut, ",
        ),
        ("retain", "retain cannot be ''; its values are no, yes"),
    ],
)
def test_mistake_in_a_site_is_named(text, message):
    with pytest.raises(ValueError, match=message):
        choices.parse(text)


@pytest.mark.parametrize(
    ("arrivals", "others", "figures"),
    [
        ([0, 1, 2], {}, {}),
        ([0, 2], {}, {"lost": 1, "missing": 1, "undelivered": 1}),
        ([0, 2], {"dead": {1}}, {"lost": 1, "undelivered": 1}),
        ([0, 1], {}, {"lost": 1, "missing": 1, "undelivered": 1, "stale": 1}),
        ([0, 1], {"acknowledged": {0, 1}, "refused": {2}}, {"undelivered": 1, "refused": 1}),
        ([0, 2, 1], {}, {"overtaken": 1, "stale": 1}),
        ([0, 1, 2, 0], {}, {"repeats": 1, "stale": 1}),
    ],
)
def test_figures_of_three_good_messages_and_a_bad_one(arrivals, others, figures):
    story = Story(choices.parse(""))
    for _ in range(3):
        story.add("tank", 0)
    story.add("tank", 0, is_bad=True)
    ledger = Ledger(story)
    ledger.arrivals = [(number, 1) for number in arrivals]
    vars(ledger).update({"acknowledged": {0, 1, 2}} | others)
    assert {name: value for name, value in ledger.count().items() if value} == {"good": 3} | figures


def test_messages_that_wait_on_a_stuck_topic_do_not_hide_a_loss():
    story = Story(choices.parse(""))
    ledger = Ledger(story)
    ledger.acknowledged = {story.add("tank", 0).number for _ in range(5)}
    ledger.arrivals = [(1, 1)]
    stuck = ledger.count({"tank"})
    assert (stuck["lost"], stuck["missing"], stuck["stuck"]) == (4, 1, 1)
    ledger.arrivals = [(1, 1), (4, 1)]
    assert find_worse(stuck | {"errors": 0}, ledger.count() | {"errors": 0}) == ["missing"]


@pytest.mark.parametrize(("found", "old"), [([], 1), ([0], 1), ([1], 0), ([2], 0)])
def test_retained_value_may_be_newer_than_the_acknowledged_one(found, old):
    story = Story(choices.parse(""))
    for _ in range(3):
        story.add("tank", 0)
    ledger = Ledger(story)
    ledger.check_retained(found, acknowledged={0, 1})
    assert ledger.count()["retained"] == old


@pytest.mark.parametrize(
    ("old", "new", "worse"),
    [
        ({}, {}, []),
        ({}, {"lost": 1}, ["lost"]),
        ({"lost": 100}, {"lost": 105}, []),
        ({"lost": 100}, {"lost": 100, "missing": 100}, ["missing"]),
        ({}, {"refused": 1, "stale": 1, "stuck": 1}, ["refused", "stuck", "stale"]),
        ({}, {"live": 2, "undelivered": 2, "repeats": 2}, []),  # as a restart at another moment can cause
        ({"calls": 200}, {"calls": 400}, []),
        ({"calls": 200}, {"calls": 4000}, ["calls"]),
        ({"calls": 200, "undelivered": 50}, {"calls": 4000}, []),
        ({"lost": 9, "undelivered": 50}, {"lost": 20, "undelivered": 20}, ["lost"]),
    ],
)
def test_worse_figures(old, new, worse):
    perfect = dict.fromkeys(["good", *FIGURES], 0)
    assert find_worse(perfect | old, perfect | new) == worse


def test_play_that_newly_breaks_off_is_worse():
    assert find_worse({"good": 1}, {"errors": 1}) == ["errors"]
    assert find_worse({"errors": 1}, {"errors": 1}) == []


def read_intended(folder, text):
    (folder / "intended.toml").write_text(text)
    return Intended(folder / "intended.toml")


@pytest.mark.parametrize(
    ("figure", "subject", "is_excused"),
    [
        ("refused", {"volume": "full", "retain": "yes"}, True),
        ("undelivered", {"volume": "nearly-full", "retain": "yes"}, True),
        ("lost", {"volume": "full", "retain": "yes"}, False),
        ("refused", {"volume": "full", "retain": "no"}, False),
        ("refused", {"file": "README.md"}, False),
    ],
)
def test_line_excuses_only_its_figures_and_sites(tmp_path, figure, subject, is_excused):
    intended = read_intended(tmp_path, '"refused,undelivered volume=full,nearly-full retain=yes" = "Honest."')
    assert intended.excuses(figure, subject) == is_excused


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('"lost volume=full" = " "', "it needs a reason"),
        ('"lost" = "Why not."', "it would excuse every site"),
        ('"gone volume=full" = "Why."', "unknown figure 'gone'"),
        ('"lost volume=ful" = "Why."', "volume cannot be 'ful'"),
        ("lost volume=full: Why.", r"intended\.toml: .* line 1"),
    ],
)
def test_mistake_in_an_intended_difference_is_named(tmp_path, text, message):
    with pytest.raises(ValueError, match=message):
        read_intended(tmp_path, text)


def test_file_of_intended_differences_and_its_examples_are_valid(tmp_path):
    text = Path(__file__).with_name("intended.toml").read_text()
    assert len(read_intended(tmp_path, text.replace('#   "', '"')).reasons) >= 2


def test_a_figure_that_turns_null_or_wrong_is_printed(tmp_path, capsys):
    def rows(**found):
        return [[[topic, "kwh", "increase", "2026-11-25"], 5, *each] for topic, each in found.items()]

    right, null, wrong = (5, "right"), (None, "null"), (9, "wrong")
    old = rows(a=right, b=right, c=null, d=wrong, e=right, f=right)
    new = rows(a=null, b=wrong, c=wrong, d=null, e=right, f=null)
    (tmp_path / "intended.toml").write_text('"null topic=f,b" = "It needs a declaration."')
    counts = Counter()
    report_figures(old, new, Intended(tmp_path / "intended.toml"), counts)
    assert counts == {"devices": 6, "worse": 3, "intended": 1, "better": 1}
    expected = "WORSE: null topic=a\n  increase of kwh on 2026-11-25: 5 -> null; true: 5\n"
    assert capsys.readouterr().out.startswith(expected)

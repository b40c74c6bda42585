"""What a person is shown, without a JVM: numbers with units, lines of a terminal, the page in Chromium."""

from __future__ import annotations

import json
import re
from html.parser import HTMLParser
from typing import Any

import pytest

from spark.page import explorer
from spark.page import numbers as n
from spark.page.document import POLICY, document
from spark.page.plots import strip
from spark.page.text import text
from tests.operations.admin.chromium import browser  # noqa: F401
from tests.spark.report_sample import EMPTY, NASTY, NOON, book, full, nasty


@pytest.mark.parametrize(
    ("shown", "wanted"),
    [
        (n.count(0), "0"),
        (n.count(99_999), "99,999"),
        (n.count(1_234_567), "1.23 M"),
        (n.count(0.25), "0.25"),
        (n.size(999), "999 B"),
        (n.size(1_500), "1.5 kB"),
        (n.size(999_950), "1 MB"),
        (n.microseconds(0), "0 µs"),
        (n.microseconds(850), "850 µs"),
        (n.microseconds(1_234), "1.23 ms"),
        (n.microseconds(90_000_000), "1 min 30 s"),
        (n.milliseconds(0), "0 ms"),
        (n.milliseconds(-5_000), "−5 s"),
        (n.seconds(7_500), "2 h 5 min"),
        (n.seconds(90_000), "1 d 1 h"),
        (n.percent(0.5), "50 %"),
        (n.percent(0.000001), "under 0.01 %"),
        (n.percent(None), n.NOTHING),
        (n.rate(2.5), "2.5/s"),
        (n.name("a\nb"), "a\\u000ab"),
        (n.name("x" * 100, 11), "xxxxx…xxxxx"),
        (n.name("\u202etxt\x9b"), "\\u202etxt\\u009b"),
    ],
)
def test_numbers_have_units(shown: str, wanted: str) -> None:
    assert shown == wanted


def test_a_hole_is_wide_enough_to_be_seen() -> None:
    assert "width:0.500%" in strip(0, 10**9, [(5, 5)], "")
    assert "left:99.500%" in strip(0, 10**9, [(10**9 - 1, 10**9 - 1)], "")


def test_text() -> None:
    lines = text(full(audit=[book("messages", (120, 129)), book("events")]))
    assert "10,000 messages, 812 kB of payload, 240 topics, 17 publishers" in lines
    assert "Audit: FAILED" in lines and "10 records missing; numbers in the log: 120-129" in lines
    assert re.search(r"plant/line/1 +5,300 +53 % +400 kB", lines)
    assert re.search(r"sent +0 +40 +800 µs +4 ms +52 ms", lines)
    assert max(map(len, lines.splitlines())) <= 110


def test_text_of_nothing() -> None:
    assert text(EMPTY) == "Report: nothing yet\n\nAudit: nothing to audit\n\nNo messages in this period.\n"


class Words(HTMLParser):
    """The words of a page, and everything that would make a request or run."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.words: list[str] = []
        self.outside: list[str] = []
        self.tags: list[tuple[str, str]] = []
        self.titles: set[str] = set()
        self.feed(page.replace("<wbr>", ""))

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        for name, value in attributes:
            self.tags.append((tag, name))
            if name == "title":
                self.titles.add((value or "").partition(": 99,999")[0])
            if name in ("src", "href", "srcset", "data", "action") and value != "data:,":
                self.outside.append(f"{tag} {name}={value}")
            if name.startswith("on"):
                self.outside.append(f"{tag} {name}")
        if tag in ("script", "iframe", "object", "embed"):
            self.outside.append(tag)

    def handle_data(self, data: str) -> None:
        self.words.append(data)


@pytest.fixture
def without_plotly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(explorer, "scripts", lambda: ())


@pytest.mark.usefixtures("without_plotly")
@pytest.mark.parametrize("report", [full(), nasty(), EMPTY], ids=["full", "nasty", "empty"])
def test_without_plotly_the_page_asks_for_nothing_and_runs_nothing(report: dict[str, Any]) -> None:
    page = document(report)
    assert Words(page).outside == [] and POLICY in page
    assert not re.search(r"url\(|@import|https?:", page)


@pytest.mark.usefixtures("without_plotly")
def test_without_plotly_the_page_has_its_tables_and_says_what_to_install() -> None:
    page = document(full())
    assert (page.count("<table"), page.count("Install plotly")) == (6, 2)


def test_the_figures_are_in_the_page() -> None:
    words = " ".join(Words(document(full(audit=[book("messages", (1_200, 1_290)), book("events")]))).words)
    for figure in (
        "10,000",
        "812 kB",
        "Audit failed",
        "91 records missing",
        "Missing: 1,200–1,290",
        "complete",
    ):
        assert figure in words
    for figure in ("plant/line/1", "5,300 · 53 %", "queue full", "line: not JSON", "11 min 40 s", "52 ms"):
        assert figure in words


def test_estimated_payload_sizes_are_whole_bytes() -> None:
    report = full()
    report["sizes"] |= {"p50": 20.9, "p95": 20.9, "p99": 1499.6}  # 20.9 is the estimate for 21 bytes
    words = " ".join(Words(document(report)).words)
    assert "median 21 B" in words
    assert "Sizes: median 21 B, 95 % up to 21 B, 99 % up to 1.5 kB." in words
    assert "payload size: median 21 B, 95 % up to 21 B, 99 % up to 1.5 kB" in text(report)


@pytest.mark.usefixtures("without_plotly")
def test_the_report_does_without_the_brokers_own_terms() -> None:
    report = full(audit=[book("messages", gap_markers=1, lost=57), book("events", (5, 5))])
    report["drops"].append({"reason": "log_overflow", "root": "(unknown)", "count": 57, "bytes": 0})
    report["totals"]["dropped"] += 57
    page = " ".join(Words(document(report).partition("</style>")[2]).words)
    terms = r"(?i)epoch|offset|balanced|restless|loudest|quarantine|unmatched|gaps|half have|\bp\d\d\b"
    assert re.findall(terms, page + text(report)) == []
    assert "57 not logged, 12 not delivered" in page and "1 record missing" in page
    assert "message_log.deliveries" in document(EMPTY)


@pytest.mark.parametrize(("node", "mentions"), [("broker", 0), ("north", 3)])
@pytest.mark.usefixtures("without_plotly")
def test_only_a_node_with_a_name_of_its_own_is_named(node: str, mentions: int) -> None:
    report = full(audit=[book("messages", node=node), book("events", node=node)])
    report["caveats"] = {"unclean_stops": 1, "last_recovery": {"node": node, "time": "2026-11-27T21:05:00"}}
    page = " ".join(Words(document(report)).words)
    assert len(re.findall(f'node "?{node}', page)) == mentions


def test_latency_is_plotted_when_only_acknowledgements_are_logged() -> None:
    report = full()
    for point in report["latency"]["points"]:
        point["acked"] = point.pop("delivered")
    assert "40 deliveries" in document(report)


def test_a_page_of_nothing_says_so_in_each_place() -> None:
    page = document(EMPTY)
    assert page.count('class="empty"') == 12 and "<script" not in page
    assert "No messages in this period" in page and "nan" not in page.lower().replace("finan", "")


@pytest.fixture
def show(browser, tmp_path):  # noqa: F811
    """Open HTML in Chromium. Return the page, and a list of its console messages, errors and requests."""
    context = browser.new_context(timezone_id="Asia/Tokyo")

    def open_page(html: str, width: int = 1200, scheme: str = "light"):
        file = tmp_path / "report.html"
        file.write_text(html, "utf-8")
        page = context.new_page()
        page.set_viewport_size({"width": width, "height": 900})
        page.emulate_media(color_scheme=scheme)
        complaints = []
        for event in ("console", "pageerror", "dialog"):
            page.on(event, lambda complaint: complaints.append(str(complaint)))
        page.on("request", lambda request: request.url == file.as_uri() or complaints.append(request.url))
        page.goto(file.as_uri())
        return page, complaints

    yield open_page
    context.close()


def hover_texts(page, plot: str) -> list[str]:
    page.locator(f"{plot} .nsewdrag").hover(force=True)
    texts = page.locator(f"{plot} .hoverlayer .legendtext")
    texts.first.wait_for()
    return texts.all_text_contents()


PROBE = """() => {
const wide = document.documentElement.clientWidth, all = query => [...document.querySelectorAll(query)];
const box = e => e.getBoundingClientRect(), said = e => e.className + ': ' + e.textContent.slice(0, 40);
const walker = document.createTreeWalker(document.querySelector('main'), NodeFilter.SHOW_TEXT), texts = [];
while (walker.nextNode()) {
  const node = walker.currentNode, e = node.parentElement;
  if (!node.data.trim() || !e.offsetWidth || !e.checkVisibility() || e.closest('.strip,svg')) continue;
  const range = document.createRange();
  range.selectNodeContents(node);
  for (const {left, right, top, bottom} of range.getClientRects()) texts.push({e, left, right, top, bottom});
}
const aside = (a, b) => a.right <= b.left + 1 || a.bottom <= b.top + 3, ROOM = '.card,.fact,header,footer';
const apart = (a, b) => aside(a, b) || aside(b, a);
const over = [];
texts.forEach((a, n) => texts.slice(n + 1).forEach(b => {
  if (a.e !== b.e && !apart(a, b)) over.push(said(a.e) + ' | ' + said(b.e));
}));
const light = color => {
  const of = color.match(/[0-9.]+/g).slice(0, 3).map(v => v / 255);
  const [r, g, b] = of.map(v => v <= .04045 ? v / 12.92 : ((v + .055) / 1.055) ** 2.4);
  return .2126 * r + .7152 * g + .0722 * b;
};
const back = e => {
  const color = getComputedStyle(e).backgroundColor;
  return color.startsWith('rgba(0, 0, 0, 0') ? back(e.parentElement) : color;
};
const contrast = e => {
  const [a, b] = [light(getComputedStyle(e).color), light(back(e))].sort((x, y) => y - x);
  return (a + .05) / (b + .05);
};
const beyond = e => box(e).right > wide + 1 && !e.closest('.strip,svg') && !e.closest('td:first-child');
return {
  over: document.documentElement.scrollWidth - wide,
  out: all('main *').filter(beyond).slice(0, 5).map(said),
  scrolled: all('.scroll').filter(e => e.scrollWidth > e.clientWidth + 1).map(said),
  cut: texts.filter(t => t.right > box(t.e.closest(ROOM)).right + 1).map(t => said(t.e)),
  narrow: all('td:first-child,.bar .name').filter(e => box(e).width < 80).map(said),
  overlapping: over.slice(0, 5), texts: texts.length,
  plots: all('.timeline .nsewdrag').map(e => [Math.round(box(e).width), Math.round(box(e).height)]),
  shapes: all('.timeline .js-fill').length,
  small: Math.min(...all('.xtick text,.ytick text').map(e => parseFloat(getComputedStyle(e).fontSize))),
  contrast: Math.min(...texts.map(t => contrast(t.e))), page: light(back(document.body)),
  tables: all('table').length,
};
}"""


@pytest.mark.parametrize("dark", [False, pytest.param(True, marks=pytest.mark.full)], ids=["light", "dark"])
@pytest.mark.parametrize("width", [375, pytest.param(1200, marks=pytest.mark.full)])
def test_the_page_in_chromium(show, width: int, dark: bool) -> None:
    """No request leaves it, nothing is complained of, nothing is cut or lies on something else.

    The names are nasty at one width in each color, and as usual at the other.
    """
    report = nasty() if dark == (width == 375) else full()
    page, complaints = show(document(report), width, "dark" if dark else "light")
    found = page.evaluate(PROBE)
    assert complaints == []
    assert found["over"] <= 0
    for wrong in ("out", "scrolled", "cut", "narrow", "overlapping"):
        assert found[wrong] == [], wrong
    assert found["tables"] == 6
    assert found["shapes"] >= 2 and found["small"] >= 11 and found["texts"] > 60
    assert len(found["plots"]) == 2
    assert all(wide > 200 and high > 150 for wide, high in found["plots"])
    assert found["contrast"] > 4.5 and (found["page"] < 0.1) == dark


@pytest.mark.parametrize("width", [400, 900, 1100, 1600])
@pytest.mark.usefixtures("without_plotly")
def test_the_tiles_fill_their_rows(show, width: int) -> None:
    page, _ = show(document(full()), width)
    whole, last = (page.locator(name).last.bounding_box() for name in (".facts", ".fact"))
    assert last["x"] + last["width"] == pytest.approx(whole["x"] + whole["width"], abs=1)
    assert (last["y"] == whole["y"]) == (width >= 1100)


@pytest.mark.full
def test_a_silent_step_is_zero_messages_and_a_gap_in_latency(show) -> None:
    page, _ = show(document(full()))
    assert page.evaluate("rates.data[0].x[0]") == "2026-11-27T12:00:00.000"
    assert page.evaluate("rates.data[1].y.slice(69, 73)") == [10 / 60, 0, 0, 10 / 60]
    assert page.locator("#latency .trace").first.locator(".js-line").count() == 2
    assert page.locator("#latency .ytick").all_text_contents() == ["100µs", "1ms", "10ms", "100ms"]
    assert set(hover_texts(page, "#latency")) == {
        "median : 800 µs",
        "95 % within : 4 ms",
        "99 % within : 52 ms",
        "40 deliveries",
    }


@pytest.mark.full
def test_a_single_step_is_visible(show) -> None:
    report = full()
    del report["rates"]["points"][1:], report["latency"]["points"][1:]
    page, _ = show(document(report))
    for plot in ("#rates", "#latency"):
        assert page.locator(f"{plot} .point").first.bounding_box()["width"] > 5


def test_plots_of_values_come_first_and_all_plots_follow_the_color_scheme(show) -> None:
    series = {"rule": "r", "series": "s", "field": "t", "count": 2, "min": 1, "max": 2}
    series |= {"start": NOON, "at": [0, 1000], "means": [1, 2]}
    page, complaints = show(document(full() | {"explorer": {"series": [series], "featured": 1, "total": 1}}))
    plots = "[...document.querySelectorAll('.js-plotly-plot')]"
    assert page.evaluate(f"{plots}.map(plot => plot.id)") == ["", "rates", "latency"]
    page.emulate_media(color_scheme="dark")
    while page.evaluate(f"{plots}.some(plot => plot.layout.font.color != '#a5acb8')"):
        page.wait_for_timeout(50)
    assert complaints == []


@pytest.mark.full
def test_names_are_text_in_a_plot(show) -> None:
    names = ["<b>a</b><br>", "%{x} %{meta}", "&lt;i&gt; &#37;", "<extra>'\"</extra>", "</script>", "$SYS$"]
    report = full()
    report["rates"]["roots"] = names
    for point in report["rates"]["points"]:
        point["messages"] = dict.fromkeys(names, 60)
    page, complaints = show(document(report))
    assert set(hover_texts(page, "#rates")) == {"6/s · 33.3 B/s", *(f"{name} : 1/s" for name in names)}
    assert page.locator("div.legend").first.locator("span").all_text_contents() == names
    assert complaints == []


@pytest.mark.full
@pytest.mark.parametrize("report", [full(), EMPTY], ids=["full", "empty"])
def test_the_browser_holds_the_page_to_its_policy(show, report: dict[str, Any]) -> None:
    page, complaints = show(document(report).replace("</main>", "</main><script>window.ran = 1</script>", 1))
    assert page.evaluate("window.ran") is None
    assert len(complaints) == 1 and "script" in complaints[0]


@pytest.mark.full
def test_a_request_would_be_noticed(show) -> None:
    _, complaints = show(document(EMPTY).replace(POLICY, "").replace("</main>", '<img src="more"></main>'))
    assert any(complaint.endswith("/more") for complaint in complaints)


def test_nasty_names_are_text_in_the_page() -> None:
    """All of each, up to 200 characters, and no tag, attribute or reference more than there was."""
    page = document(nasty())
    words = Words(page)
    plain = Words(document(full()))
    assert {tag for tag, _ in words.tags} == {tag for tag, _ in plain.tags}
    assert {name for _, name in words.tags} == {name for _, name in plain.tags}
    for name in NASTY:
        assert n.name(name, 200) in words.titles
    for script in explorer.scripts():
        page = page.replace(script, "")
    assert len(page) < 400_000  # however long a name is
    assert not re.search("[\u202a-\u202e\u2066-\u2069\x80-\x9f]", page)


def test_nasty_names_are_whole_in_json() -> None:
    from spark.pipeline import render

    shown = render(nasty(), "json")
    assert shown.isascii()
    assert [row["name"] for row in json.loads(shown)["top"]["topic"]] == list(NASTY)


def test_nasty_names_keep_the_lines_of_a_terminal() -> None:
    """And they do not steer it."""
    shown = text(nasty())
    assert not re.search("[\x00-\x09\x0b-\x1f\x7f-\x9f\u2028\u202a-\u202e]", shown)
    assert max(map(len, shown.splitlines())) <= 260


def with_plot(name: str, low: float, high: float) -> dict[str, Any]:
    series = {"rule": "r", "series": name, "field": "t", "count": 2, "min": low, "max": high}
    series |= {"start": NOON, "at": [0, 1000], "means": [low, high]}
    return full(topic=name) | {"explorer": {"series": [series], "featured": 1, "total": 1}}


@pytest.mark.full
@pytest.mark.parametrize(
    ("low", "high", "shown"),
    [
        (-0.012345678, 23.456789, "-0.01235 to 23.46"),
        (0, 1234567.891, "0 to 1234568"),
        (71043.512, 71052.234, "71043.5 to 71052.2"),
        (52.5200123, 52.5204567, "52.52001 to 52.52046"),
        (1013.25, 1013.25, "1013.25 to 1013.25"),
    ],
)
def test_a_range_is_rounded_but_its_ends_stay_apart(show, low: float, high: float, shown: str) -> None:
    page, _ = show(document(with_plot("s", low, high)))
    assert page.locator("#plots .note").text_content() == f"s · 2 values, {shown}"


@pytest.mark.full
def test_a_long_topic_breaks_after_a_slash(show) -> None:
    topic = "application/building7/basement/device/0011223344556677/up"
    doubt = {"topics": [topic], "topic_count": 1, "message": "m", "sample": "s", "rule": ""}
    page, _ = show(document(with_plot(topic, 1, 2) | {"doubts": [doubt]}), width=390)
    end_of_first_line = """element => {
        const box = element.getBoundingClientRect();
        const caret = document.caretRangeFromPoint(box.right - 1, box.top + 5);
        caret.setStart(element, 0);
        return caret.toString().at(-1);
    }"""
    for place in map(page.locator, ("#choices small", "#plots .note", ".doubt h3")):
        place.scroll_into_view_if_needed()
        assert place.text_content().startswith(topic)
        assert place.evaluate(end_of_first_line) == "/"


def test_marked_warnings_come_first_and_then_topics_with_a_doubtful_step() -> None:
    found = [
        ("a", "was misread", True),
        ("b", "may name sensors", False),
        ("c", "is mixed", False),
        ("c", "has a step that may be no consumption", False),
    ]
    common = {"topic_count": 1, "sample": "s", "rule": ""}
    doubts = [common | {"topics": [topic], "message": says, "warning": flag} for topic, says, flag in found]
    page = document(full() | {"doubts": doubts})
    shown = re.findall(r'class="doubt">(.*?)<p>(.*?)</p>', page)
    assert [(says, "Warning" in head) for head, says in shown] == [found[n][1:] for n in (0, 2, 3, 1)]


@pytest.mark.parametrize(
    ("part", "change", "badge"),
    [
        ("values", {}, 'ok">Audit passed'),
        ("values", {"total": 7}, 'warn">Some series are left out'),
        ("values", {"withheld": 1}, 'warn">Some series are left out'),
        ("left_out_meters", {"more": 1}, 'warn">Some series are left out'),
        ("left_out_meters", {"meters": [{"series": "s", "field": "f", "reason": "falls"}]}, 'warn">Some'),
        ("left_out_meters", {"meters": [{"series": "s", "field": "f", "reason": "repeat"}]}, 'ok">Audit'),
    ],
)
def test_no_green_badge_stands_above_omitted_series(part, change, badge):
    report = full()
    report[part] |= change
    assert f'<div class="pill {badge}' in document(report)

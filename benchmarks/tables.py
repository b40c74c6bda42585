"""Turns the raw results of run.py into Markdown tables."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from scenarios import SCENARIOS, TABLES, Figure, Scenario

SOURCE, COMPILED, FLOOR, RELEASE = "pybroker", "compiled", "epoll floor", "release"
REGRESSION_LIMIT = 0.9
MIN_SHARE_OF_RATE = 0.9  # a broker that delivers less of the offered rate has fallen behind

Run = dict[str, Any]  # the generator's result, with "name", "broker", "setting" and "_error"


class Results:
    """The runs of one benchmark. The first broker is the baseline."""

    def __init__(self, runs: Sequence[Run]) -> None:
        self.runs = runs
        self.brokers = list(dict.fromkeys(run["broker"] for run in runs if run["broker"] != RELEASE))

    def rows(self, table: str) -> Iterator[tuple[Scenario, Figure]]:
        measured = {run["name"] for run in self.runs}
        for scenario in SCENARIOS:
            for figure in scenario.figures:
                if figure.table == table and scenario.name in measured:
                    yield scenario, figure

    def measure(self, scenario: Scenario, figure: Figure, broker: str) -> tuple[float | None, str]:
        """Return the median with the broker's better setting, and what went wrong in any of those runs."""
        by_setting: dict[str, list[Run]] = {}
        for run in self.runs:
            if run["name"] == scenario.name and run["broker"] == broker:
                by_setting.setdefault(run["setting"], []).append(run)
        candidates = []
        for runs in by_setting.values():
            values = [run[figure.key] for run in runs if figure.key in run and not run["_error"]]
            if values:
                candidates.append((statistics.median(values), max(map(fault_of, runs))))
        if not candidates:
            return None, "failed" if by_setting else ""
        sign = -1 if figure.higher_is_better else 1
        return min(candidates, key=lambda candidate: (bool(candidate[1]), sign * candidate[0]))

    def ratio(self, scenario: Scenario, figure: Figure, broker: str, baseline: str = "") -> float | None:
        """Return how many times better than the baseline *broker* is."""
        value, _ = self.measure(scenario, figure, broker)
        base, _ = self.measure(scenario, figure, baseline or self.brokers[0])
        if not value or not base:
            return None
        return value / base if figure.higher_is_better else base / value

    def goal(self, figure: Figure, broker: str) -> float | None:
        if broker not in (SOURCE, COMPILED) or not self.brokers[0].startswith("mosquitto"):
            return None
        return (figure.compiled_goal or figure.goal) if broker == COMPILED else figure.goal

    def cell(self, scenario: Scenario, figure: Figure, broker: str) -> str:
        value, fault = self.measure(scenario, figure, broker)
        ratio = self.ratio(scenario, figure, broker)
        goal = self.goal(figure, broker)
        words = [short(value)]
        if ratio is not None and broker not in (self.brokers[0], SOURCE, COMPILED, FLOOR):
            words = [f"{short(ratio)}x"]  # keeps the table narrow
        elif ratio is not None and broker != self.brokers[0]:
            words.append(f"({short(ratio)}x)")
        words.append(fault)
        if goal is not None and (fault or ratio is not None):
            words.append("✓" if not fault and (ratio or 0) >= goal else "✗")
        return " ".join(filter(None, words))

    def table(self, name: str) -> str:
        """Return one of TABLES, followed by a count of the goals that were met."""
        rows = list(self.rows(name))
        if not rows:
            return "Not measured."
        columns = {broker: [self.cell(*row, broker) for row in rows] for broker in self.brokers}
        columns = {broker: cells for broker, cells in columns.items() if any(cells)}
        titles = [figure.title for _, figure in rows]
        text = markdown([TABLES[name], *columns], zip(titles, *columns.values(), strict=True))
        verdicts = []
        for broker, cells in columns.items():
            marks = "".join(cells)
            if "✓" in marks or "✗" in marks:
                verdicts.append(f"{broker} met {marks.count('✓')} and missed {marks.count('✗')}")
        return f"{text}\n\nGoals: {'; '.join(verdicts)}." if verdicts else text

    def regressions(self) -> str:
        """Return a comparison of this tree with the release."""
        rows = []
        for scenario in SCENARIOS:
            figure = scenario.figures[0]
            before, old_fault = self.measure(scenario, figure, RELEASE)
            if before is None and not old_fault:
                continue
            after, fault = self.measure(scenario, figure, SOURCE)
            ratio = self.ratio(scenario, figure, SOURCE, RELEASE)
            verdict = fault or old_fault or ("ok" if (ratio or 0) >= REGRESSION_LIMIT else "regression")
            rows.append([figure.title, short(before), short(after), short(ratio), verdict])
        return markdown(["Against the release", RELEASE, SOURCE, "times better", "verdict"], rows)


def fault_of(run: Run) -> str:
    if run["_error"]:
        return "failed"
    if run.get("lost") or run.get("duplicated"):
        return "lost or reordered"
    if "rate" in run and run["delivered_per_s"] < MIN_SHARE_OF_RATE * run["rate"]:
        return "behind"
    return ""


def markdown(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    rule = ["---", *["---:"] * (len(head) - 1)]
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, rule, *rows))


def short(value: float | None) -> str:
    if value is None:
        return ""
    size = abs(value)
    return f"{value:,.0f}" if size >= 100 else f"{value:.1f}" if size >= 10 else f"{value:.2f}"


def between(document: str, name: str, text: str) -> str:
    """Return *document* with *text* between the markers of *name*."""
    begin, end = f"<!-- {name}: begin -->\n", f"<!-- {name}: end -->\n"
    head, found, rest = document.partition(begin)
    _, found_end, tail = rest.partition(end)
    if not found or not found_end:
        raise ValueError(f"the markers of {name} are missing")
    return f"{head}{begin}{text}\n{end}{tail}"

"""Try the keys of a rule on example payloads, so that only rules that work are suggested."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import reduce
from typing import Any, NamedTuple

from spark.silver.documents import AutoReader, DocumentReader
from spark.silver.formats import PADDING
from spark.silver.marks import MARK_TAGS
from spark.silver.points import QUANTITY, Points
from spark.silver.rules import Rule, rule_of
from spark.silver.suggestions import AUTO, GROUPED_NUMBER, Settings, quoted, settings_of, text_formats

NO_NUMBER = "No message gave a number, so nothing is plotted."
DECIMAL_OR_COLUMNS = (
    'A decimal comma needs numbers = ["value"]; two readings need format = "csv" and columns = ["a", "b"].'
)
TWO_INTEGERS = re.compile(r"[-+]?\d+,\d+")
IN_LIST = re.compile(r"([^\[]*)(?:(?:\[\d+\])+\.(.+)|\[\d+\](\[\d+\]))")


class Example(NamedTuple):
    """A payload, and what a suggested rule must preserve of the way in which its topic is read."""

    payload: str
    named_by: Collection[str]
    uses_times: bool


class Record(NamedTuple):
    """The points that one message gives one sensor."""

    message: int
    tags: dict[str, str]
    time: int | None
    numbers: dict[str, float]
    texts: dict[str, str]


class Trial:
    """The result of decoding *payloads* with one rule."""

    def __init__(self, payloads: Sequence[str], settings: Settings, *, uses_times: bool = False) -> None:
        """*uses_times* says that the topic has device times, which may be due to --zone."""
        self.uses_times = uses_times
        self.payloads = payloads
        self.settings = settings
        self.failures = 0
        rule = _rule(settings)
        reader = (AutoReader if rule.format == "auto" else DocumentReader)(rule, "STRING")
        points = Points()
        for index, payload in enumerate(payloads):
            points.begin_message(index)
            try:
                reader.read(points, "", payload.encode(), time.time_ns() // 1000)
                points.read_quantities(frozenset(rule.numbers))
            except (ValueError, ArithmeticError, RecursionError):
                points.discard_message()
                self.failures += 1
        self.records: list[Record] = []
        ends = [group[0] for group in points.groups[1:]] + [len(points.fields)]
        for (start, message, event_time, tags, _), end in zip(points.groups, ends, strict=False):
            own_tags = {name: value for name, value in tags if name not in MARK_TAGS}
            record = Record(message, own_tags, event_time, {}, {})
            for index in range(start, end):
                if (number := points.numbers[index]) is not None:
                    record.numbers[points.fields[index]] = number
                if (text := points.texts[index]) is not None:
                    record.texts[points.fields[index]] = text
            self.records.append(record)
        self.tags = {name for record in self.records for name in record.tags}
        self.number_count = sum(len(record.numbers) for record in self.records)

    def with_settings(self, settings: Settings) -> Trial:
        """Return the trial of other settings, or this one if they are invalid or lose messages."""
        try:
            other = Trial(self.payloads, settings)
        except ValueError:
            return self
        return other if other.failures <= self.failures else self

    def explicit_settings(self) -> Settings:
        """Return the settings with whatever `auto` has guessed spelled out, so that they can be changed."""
        if self.settings["format"] != "auto" or self.settings.keys() & {"records", "payload_tags"}:
            return dict(self.settings)
        reader = AutoReader(_rule(AUTO), "STRING")
        messages = dict.fromkeys(record.message for record in self.records)
        [(layout, _)] = Counter(reader.parse(self.payloads[index])[1] for index in messages).most_common(1)
        has_times = self.uses_times or any(record.time is not None for record in self.records)
        return settings_of(layout if has_times else replace(layout, time=None)) | self.settings


def _rule(settings: Settings) -> Rule:
    return replace(rule_of({"name": "trial", "filter": "#"} | settings), timeout=0, schema=None)


def advise_on_text(payloads: Sequence[str]) -> tuple[str, str, str, Settings | None] | None:
    """Return the kind of doubt about payloads that stayed text, a message, a sample and a rule's keys.

    A text that no rule can read may be anything, even a secret, so it gets no sample.
    """
    texts = [text for payload in payloads if (text := payload.removeprefix("\ufeff").strip(PADDING))]
    with_digits = [text for text in texts if re.search(r"\d", text)]
    if not with_digits:
        return None
    first = Trial(with_digits, AUTO)
    message, better = _check_text(first)
    if better is first:
        return ("text", message, "", None) if message else None
    if all(map(TWO_INTEGERS.fullmatch, with_digits)):
        message = f"{message} {DECIMAL_OR_COLUMNS}"
    return "text", message, with_digits[_newest_improved(first, better)], better.settings


def _newest_improved(first: Trial, better: Trial) -> int:
    """Return the index of a message that shows what the suggested rule does. Others may have another form."""
    before, after = (
        Counter(record.message for record in trial.records for _ in record.numbers)
        for trial in (first, better)
    )
    return max(after - before or after, default=-1)


def _columns(records: Sequence[dict[str, Any]]) -> dict[str, list[Any]]:
    columns: dict[str, list[Any]] = {}
    for record in records:
        for name, value in record.items():
            columns.setdefault(name, []).append(value)
    return columns


def _check_text(trial: Trial) -> tuple[str, Trial]:
    """Look for readings that stayed text. Return the evidence and the best trial."""
    better, example = _with_quantities(trial)
    if better is not trial:
        name = better.settings["numbers"][0]
        return f"{quoted(name)} is text such as {quoted(example)}, so it is not plotted.", better
    plain = [text for text in trial.payloads if not text.startswith(("{", "["))]
    without_number = {record.message for record in trial.records} - {
        record.message for record in trial.records if record.numbers
    }
    if 2 * len(without_number) <= len(trial.payloads) - trial.failures:
        return "", trial
    is_one_quantity = all(map(QUANTITY.fullmatch, plain))  # with an unclear comma or unit; do not guess
    for settings in () if is_one_quantity else text_formats(plain):
        better = trial.with_settings(settings)
        if better is trial and settings["format"] == "regex":
            better = trial.with_settings(settings | {"fallback": "text"})
        better, _ = _with_quantities(better)
        if 2 * len({record.message for record in better.records if record.numbers}) > len(trial.payloads):
            return "The payloads contain numbers, but are read as text, which is not plotted.", better
    return ("" if trial.number_count else NO_NUMBER), trial


def are_quantities(texts: Sequence[str], *, has_fractions: bool, distinct: int = 0) -> bool:
    """Return True if `numbers` reads *texts* safely. *has_fractions* is about the field's other values."""
    found = [each for each in map(QUANTITY.fullmatch, texts) if each]
    if 2 * len(found) <= len(texts) or len({each["unit"] for each in found}) > 1:
        return False
    values = {each["number"] for each in found}
    commas = [value for value in values if "," in value]
    points = [value for value in values if "." in value]
    if commas and (points or has_fractions):  # one of the two marks may separate thousands
        return False
    if (commas or points) and any(map(GROUPED_NUMBER.search, texts)):
        return False
    may_be_thousands = commas and all(re.fullmatch(r"\D?[1-9]\d{0,2},\d{3}", each) for each in commas)
    is_code = found[0][0].isalnum() and (
        max(distinct, len(values)) < 3 or not found[0]["unit"]
    )  # "4G" or "007"
    return not (may_be_thousands or is_code)


def _with_quantities(trial: Trial) -> tuple[Trial, str]:
    """Try `numbers` for the fields whose texts have a decimal comma or a unit. Also return such a text."""
    unread = [{k: text for k, text in each.texts.items() if k not in each.numbers} for each in trial.records]
    examples = {}
    for name, texts in _columns(unread).items():
        if are_quantities(texts, has_fractions=any(each.numbers.get(name, 0) % 1 for each in trial.records)):
            examples[name] = next(filter(QUANTITY.fullmatch, reversed(texts)))
    if not examples:
        return trial, ""
    return trial.with_settings(trial.settings | {"numbers": list(examples)}), next(iter(examples.values()))


def with_fields(settings: Settings) -> Settings:
    """Return `auto` in the place of a format for single values, whose rule cannot have paths."""
    if settings.get("fallback") != "json" and settings.get("format") != "number":
        return settings
    return {key: value for key, value in settings.items() if key != "switches"} | AUTO


def apply(proposal: Settings, settings: Settings, example: Example) -> Settings | None:
    """Return *settings* with *proposal*, or None if that does not work on the example."""
    payload, names, uses_times = example
    needs_trial = bool(proposal.keys() & {"add_names", "use_time"})
    if needs_trial or proposal.keys() & {"format", "numbers"}:
        settings = with_fields(settings)
    try:
        if "format" in proposal:
            _rule(settings | proposal)
        if not needs_trial:
            return settings | proposal
        # A user's pattern or function could hang the driver.
        if settings["format"] not in ("auto", "json", "jsonl", "csv"):
            return _untried(proposal, settings)
        trial = Trial([payload.removeprefix("\ufeff").strip(PADDING)], settings, uses_times=uses_times)
        if not trial.records:
            return None
        better = (
            _with_time(trial, proposal["use_time"])
            if "use_time" in proposal
            else _with_names(trial, proposal)
        )
    except ValueError:
        return None
    if better is None or not better.number_count:
        return None
    is_explicit = better.settings.keys() & {"records", "payload_tags"} and "series" not in settings
    lost = {*names} - {
        "topic",
        proposal.get("drop_name"),
        *better.settings.get("payload_tags", ()),
        *better.tags,
    }
    return None if is_explicit and lost else better.settings


def _untried(proposal: Settings, settings: Settings) -> Settings | None:
    """Without lists and `records`, the name of a field is its path."""
    fields = proposal.get("add_names") or [proposal["use_time"]]
    if "records" in settings or any("[" in field for field in fields):
        return None
    if "use_time" in proposal:
        settings = settings | {"event_time": {"path": fields[0]}}
    else:
        settings = reduce(_with_tag, fields, settings)
    return None if settings["format"] in ("influx", "sparkplug") else settings


def _with_time(trial: Trial, field: str) -> Trial | None:
    for settings, path in _paths(trial.explicit_settings() if "[" in field else trial.settings, field):
        if "[" in field:
            records = settings.get("records", {}) | {"time": path}
            if path in ("[0]", "[1]") and not any(
                f"{field[:-3]}[2]" in each.numbers for each in trial.records
            ):
                records["value"] = "[1]" if path == "[0]" else "[0]"  # a pair of a time and a value
            better = trial.with_settings(settings | {"records": records})
        else:
            better = trial.with_settings(settings | {"event_time": {"path": path}})
        if (
            better is not trial
            and "[" not in path[1:]
            and any(each.time is not None for each in better.records)
        ):
            return better
    return None


def _with_names(trial: Trial, proposal: Settings) -> Trial | None:
    settings = trial.explicit_settings()
    if dropped := proposal.get("drop_name"):
        kept = [path for path in settings.get("payload_tags", []) if path != dropped]
        settings = {"records": {}} | settings | {"payload_tags": kept}
    trial = Trial(trial.payloads, settings)
    for field in proposal["add_names"]:
        for settings, path in _paths(trial.settings, field):
            better = trial.with_settings(_with_tag(settings, path))
            if path in better.tags and "[" not in path[1:]:
                trial = better
                break
        else:
            return None
    return trial


def _with_tag(settings: Settings, path: str) -> Settings:
    tags = settings.get("payload_tags", [])
    tags = tags | {path: path} if isinstance(tags, dict) else list(dict.fromkeys([*tags, path]))
    result = {key: value for key, value in settings.items() if value != {}} | {"payload_tags": tags}
    return result | ({"series": [*settings["series"], path]} if "series" in settings else {})


def _paths(settings: Settings, field: str) -> Iterator[tuple[Settings, str]]:
    """Yield each path that *field* could stand for, with the settings that make its list into records."""
    records = settings.get("records", {})
    if (in_list := IN_LIST.fullmatch(field)) and records.get("path", in_list[1]) == in_list[1]:
        records = records or ({"path": in_list[1], "rest": True} if in_list[1] else {})
        settings = settings | {"records": records}
        field = in_list[2] or in_list[3]
    prefix = records["value"] + "." if "value" in records else ""
    for path in (field, f"`{field}`"):
        yield settings, prefix + path

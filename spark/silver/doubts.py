"""Find topics that the rule `auto` has probably misread, and suggest a rule for each.

`auto` sees one message at a time. Here, a run of messages from one topic is decoded and its series are
examined. Each change to the rule is kept only if decoding the same messages with it gives a better result.
"""

from __future__ import annotations

import re
import time
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice, pairwise
from statistics import fmean
from typing import Any, NamedTuple

from spark.silver.documents import AutoReader, DocumentReader
from spark.silver.formats import PADDING
from spark.silver.layout import SERIES_TAG
from spark.silver.marks import BAD, MARK_TAGS
from spark.silver.points import NUMERIC_TEXT, QUANTITY, Points
from spark.silver.rules import Rule, rule_of
from spark.silver.shapes import IDENTITY_KEY, TIME_KEYS, words
from spark.silver.suggestions import (
    AUTO,
    GROUPED_NUMBER,
    Settings,
    printable,
    settings_of,
    text_formats,
    toml_lines,
)

KINDS = ("mixed", "split", "time", "quality", "text", "words")
MAX_ADVICE_PER_KIND = 12
MAX_LISTED_TOPICS = 20
MAX_SAMPLE_CHARACTERS = 200
MAX_COMPARED_FIELDS = 24  # each label is compared with each number
MAX_EXAMINED_CHARACTERS = 128 << 10  # of one topic
MAX_ADDED_TAGS = 3
NO_NUMBER = "No message gave a number, so nothing is plotted."
WIDE_TEXT = (
    "The payloads contain NUL bytes and are read as text. If they are UTF-16, give them a rule with"
    ' encoding = "utf-16-le" or "utf-16-be".'
)
DECIMAL_OR_COLUMNS = (
    'A decimal comma needs numbers = ["value"]; two readings need format = "csv" and columns = ["a", "b"].'
)
TWO_INTEGERS = re.compile(r"[-+]?\d+,\d+")
TIME_IN_LIST = re.compile(rf"([^\[]+)(?:\[\d+\])+\.({'|'.join(TIME_KEYS)})")
MIN_PATTERN_MESSAGES = 10  # fewer messages show a pattern by chance
MIN_RUN_MESSAGES = 5  # to call a clock stuck, or a series a meter
UNSET_CLOCK_MICROSECONDS = 10**15  # earlier times, up to 2001, are replaced by arrival anyway
ISO_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d")
# Messages that differ only in these parts have the same cause.
EXAMPLES = re.compile(r'"[^"]*"|\([^)]*\)|\d+ (?:values|messages)|[,.] ?')

# These patterns are sought in a key as `words` spells it.
COUNTER_KEY = re.compile(
    r"\b(seq|sequence|count|counter|cnt|fcnt|msg|message|packet|frame|tick|uptime|time|timestamp|ts|date"
    r"|request|trace|session|transaction|hour|minute|second|day)\b"
)
STATUS_KEY = re.compile(
    r"\b(state|status|mode|action|event|level|quality|result|error|alarm|direction|dir|weather|condition|rssi"
    r"|snr|lqi|linkquality|battery|humidity|temp|temperature|speed|power|voltage|version|reason|to|relay"
    r"|switch)( \d+)?$"
)
LABEL_KEY = re.compile(
    r"\b(id|name|room|location|loc|place|zone|site|channel|ch|sensor|device|dev|node|probe|meter|station"
    r"|machine|addr|address|host|source|src|sender|tag|metric)$"
)
STATUS_TEXT = re.compile(
    r"(?i)on|off|true|false|yes|no|ok|(on|off)line|open(ed)?|closed?|up|down|idle|running|stopped|(in)?active"
    r"|error|fault|warn(ing)?|alarm|normal|good|bad|low|high|pass|fail(ed)?|auto|manual|heat(ing)?|cool(ing)?"
    r"|(dis)?charging|unknown|unavailable|[NS]?[NSEW]?[EW]|N|S|"
)


class Doubt(NamedTuple):
    topic: str
    kind: str  # one of KINDS
    message: str
    sample: str
    settings: str  # the TOML lines of a rule without its name and filter; empty if none is known to help


class Record(NamedTuple):
    """The points that one message gives one sensor."""

    message: int
    tags: dict[str, str]
    time: int | None
    numbers: dict[str, float]
    texts: dict[str, str]
    is_bad: bool


class Trial:
    """The result of decoding *payloads* with one rule."""

    def __init__(self, payloads: Sequence[str], settings: Settings) -> None:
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
        self.sensors: dict[str, list[Record]] = {}
        ends = [group[0] for group in points.groups[1:]] + [len(points.fields)]
        for (start, message, event_time, tags, _), end in zip(points.groups, ends, strict=False):
            own_tags = {name: value for name, value in tags if name not in MARK_TAGS}
            record = Record(message, own_tags, event_time, {}, {}, BAD[0] in tags)
            for index in range(start, end):
                if (number := points.numbers[index]) is not None:
                    record.numbers[points.fields[index]] = number
                if (text := points.texts[index]) is not None:
                    record.texts[points.fields[index]] = text
            self.records.append(record)
            self.sensors.setdefault(record.tags.pop(SERIES_TAG, ""), []).append(record)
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
        has_times = any(record.time is not None for record in self.records)
        return settings_of(layout if has_times else replace(layout, time=None)) | self.settings


def _rule(settings: Settings) -> Rule:
    return replace(rule_of({"name": "trial", "filter": "#"} | settings), timeout=0)


def find_doubts(topic: str, payloads: Sequence[str]) -> list[Doubt]:
    """Return the doubts about consecutive *payloads* of *topic*, oldest first. Never raise.

    Only one rule can read a topic, so all its doubts have the same settings, which address them together.
    """
    texts = [text for payload in payloads if (text := payload.removeprefix("\ufeff").strip(PADDING))]
    while len(texts) > MIN_PATTERN_MESSAGES and sum(map(len, texts)) > MAX_EXAMINED_CHARACTERS:
        del texts[0]
    messages: dict[str, str] = {}
    settings = ""
    sample = -1
    with suppress(Exception):  # advice is never worth a failed batch
        trial = first = Trial(texts, AUTO)
        for kind, check in (
            ("text", _check_text),
            ("split", _check_address),
            ("split", _check_samples),
            ("split", _check_split),
            ("mixed", _check_mixed),
            ("time", _check_unused_time),
            ("time", _check_stuck_clock),
            ("quality", _check_dips),
        ):
            message, trial = check(trial)
            if message == NO_NUMBER and not re.search(r"\d", texts[-1]):
                kind = "words"
            if message:
                messages[kind] = f"{messages.get(kind, '')} {printable(message)}".lstrip()
        if all(map(TWO_INTEGERS.fullmatch, texts)) and trial is not first:
            if messages.pop("mixed", None):  # as decimals they jump, which speaks for two columns
                trial = first
            messages["text"] = f"{messages['text']} {DECIMAL_OR_COLUMNS}"
        if trial is not first:
            settings = "\n".join(toml_lines(trial.settings))
            sample = _newest_improved(first, trial)
    return [
        Doubt(topic, kind, message, _shortened(texts[sample]), settings) for kind, message in messages.items()
    ]


def _newest_improved(first: Trial, better: Trial) -> int:
    """Return the index of a message that shows what the suggested rule does. Others may have another form."""
    before, after = (
        Counter(record.message for record in trial.records for _ in record.numbers)
        for trial in (first, better)
    )
    return max(after - before or after, default=-1)


def _shortened(text: str, limit: int = MAX_SAMPLE_CHARACTERS) -> str:
    return printable(text if len(text) <= limit else text[: limit - 3] + "...")


def _quoted(text: str) -> str:
    return f'"{_shortened(text, 40)}"'


def _columns(records: Sequence[dict[str, Any]]) -> dict[str, list[Any]]:
    columns: dict[str, list[Any]] = {}
    for record in records:
        for name, value in record.items():
            columns.setdefault(name, []).append(value)
    return columns


def _check_text(trial: Trial) -> tuple[str, Trial]:
    """Look for readings that stayed text. Like each check, return the evidence and the best trial."""
    better, example = _with_quantities(trial)
    if better is not trial:
        name = better.settings["numbers"][0]
        return f"{_quoted(name)} is text such as {_quoted(example)}, so it is not plotted.", better
    plain = [text for text in trial.payloads if not text.startswith(("{", "["))]
    without_number = {record.message for record in trial.records} - {
        record.message for record in trial.records if record.numbers
    }
    if 2 * len(without_number) <= len(trial.payloads) - trial.failures:
        return "", trial
    if 2 * sum("\0" in text for text in plain) > len(plain):
        return WIDE_TEXT, trial
    is_one_quantity = all(map(QUANTITY.fullmatch, plain))  # with an unclear comma or unit; do not guess
    for settings in () if is_one_quantity else text_formats(plain):
        better = trial.with_settings(settings)
        if better is trial and settings["format"] == "regex":
            better = trial.with_settings(settings | {"fallback": "text"})
        better, _ = _with_quantities(better)
        if 2 * len({record.message for record in better.records if record.numbers}) > len(trial.payloads):
            return "The payloads contain numbers, but are read as text, which is not plotted.", better
    return ("" if trial.number_count else NO_NUMBER), trial


def _with_quantities(trial: Trial) -> tuple[Trial, str]:
    """Try `numbers` for the fields whose texts have a decimal comma or a unit. Also return such a text."""
    unread = [{k: text for k, text in each.texts.items() if k not in each.numbers} for each in trial.records]
    examples = {}
    for name, texts in _columns(unread).items():
        found = [each for each in map(QUANTITY.fullmatch, texts) if each]
        if 2 * len(found) <= len(texts) or len({each["unit"] for each in found}) > 1:
            continue
        values = {each["number"] for each in found}
        commas = [value for value in values if "," in value]
        may_be_thousands = commas and all(re.fullmatch(r"\D?[1-9]\d{0,2},\d{3}", each) for each in commas)
        points = [value for value in values if "." in value]
        has_fractions = any(record.numbers.get(name, 0) % 1 for record in trial.records)
        if commas and (points or has_fractions):  # one of the two marks may separate thousands
            continue
        if (commas or points) and any(map(GROUPED_NUMBER.search, texts)):
            continue
        is_code = found[0][0].isalnum() and (len(values) < 3 or not found[0]["unit"])  # "4G" or "007"
        if not (may_be_thousands or is_code):
            examples[name] = found[-1][0]
    if not examples:
        return trial, ""
    return trial.with_settings(trial.settings | {"numbers": list(examples)}), next(iter(examples.values()))


def _mean_step(values: Sequence[float], distance: int = 1) -> float:
    return fmean([abs(b - a) for a, b in zip(values, values[distance:], strict=False)] or [0])


def _is_counter(field: str) -> bool:
    """Only the last key counts, because an envelope such as `uplink_message` says nothing about a value."""
    return bool(COUNTER_KEY.search(words(field.rpartition(".")[2])))


def _readings(records: Sequence[Record]) -> dict[str, list[float]]:
    """Return the numbers that vary, by field, without counters and clocks."""
    columns = _columns([record.numbers for record in records]).items()
    varying = (each for each in columns if len(set(each[1])) > 1 and not _is_counter(each[0]))
    return dict(islice(varying, MAX_COMPARED_FIELDS))


def _check_address(trial: Trial) -> tuple[str, Trial]:
    """Look for a sensor that is named by its network address, although it states a lasting EUI."""
    for record in trial.records:
        for address in (name for name in record.tags if words(name).endswith(("addr", "address"))):
            for eui in (name for name in (*record.tags, *record.texts) if words(name).endswith("dev eui")):
                settings = trial.explicit_settings()
                others = [path for path in settings.get("payload_tags", []) if path not in (address, eui)]
                message = f"{_quoted(address)} names the sensor, so each new address starts a new series."
                return message, trial.with_settings(settings | {"payload_tags": [eui, *others]})
    return "", trial


def _check_samples(trial: Trial) -> tuple[str, Trial]:
    """Look for a list of timed samples whose fields are named by their index."""
    fields = dict.fromkeys(name for record in trial.records for name in (*record.numbers, *record.texts))
    lists = dict.fromkeys(found.groups() for found in map(TIME_IN_LIST.fullmatch, fields) if found)
    for path, key in islice(lists, MAX_ADDED_TAGS):
        settings = trial.explicit_settings()
        if settings.get("records"):
            break
        better = trial.with_settings(settings | {"records": {"path": path, "time": key, "rest": True}})
        # The gateways that heard one radio message also have times, but within the same second.
        times = _columns([{str(each.message): each.time} for each in better.records if each.time is not None])
        if any(max(each) - min(each) >= 10**6 for each in times.values()):
            return f"Each index of {_quoted(path)} is a series, and the times in it are not used.", better
    return "", trial


def _check_split(trial: Trial) -> tuple[str, Trial]:
    """Look for a tag that never repeats. A large fleet looks the same, so more evidence is needed."""
    for name, values in _columns([record.tags for record in trial.records]).items():
        if not MIN_PATTERN_MESSAGES <= len(values) <= len(trial.payloads) or len(set(values)) < 0.9 * len(
            values
        ):
            continue
        is_vague = " " not in words(name) and words(name) not in ("mac", "eui", "imei", "deveui")
        is_count = all(re.fullmatch(r"[-+\d.:TZ ]+|[\da-f-]{32,36}", value) for value in values)
        readings = _readings(trial.records).values()
        is_one_curve = any(8 * _mean_step(each) < max(each) - min(each) for each in readings)
        if (is_vague and is_count) or is_one_curve:
            settings = trial.explicit_settings()
            if tags := [path for path in settings.pop("payload_tags", []) if path != name]:
                settings["payload_tags"] = tags
            else:
                settings.setdefault("records", {})
            better = trial.with_settings(settings)
            message = (
                f"{_quoted(name)} was taken for a sensor's name, but it has {len(set(values))} values"
                f" in {len(values)} messages, and each starts a new series."
            )
            return message, better if len(better.sensors) < len(trial.sensors) else trial
    fields = Counter(name for record in trial.records for name in record.numbers)
    single = [name for name, count in fields.items() if count == 1]
    messages = {
        record.message for record in trial.records if any(fields[name] == 1 for name in record.numbers)
    }
    if len(messages) >= max(3 * MIN_PATTERN_MESSAGES, 0.9 * len(trial.payloads)):
        return (
            f"Nearly every message has a new key, such as {_quoted(single[-1])}, and starts a series.",
            trial,
        )
    return "", trial


def _check_mixed(trial: Trial) -> tuple[str, Trial]:
    """Look for fields that tell sensors apart, and make them tags."""
    message = ""
    for _ in range(MAX_ADDED_TAGS):
        labels = (label for records in trial.sensors.values() for label in _labels(records))
        best = max(labels, default=None)
        if best is None:
            break
        message = message or best.evidence
        trials = map(trial.with_settings, _with_tag(trial.explicit_settings(), best.name))
        better = next((each for each in trials if len(each.sensors) > len(trial.sensors)), None)
        if better is None:
            break
        trial = better
    return message or next(_interleaved(trial), ""), trial


def _with_tag(settings: Settings, field: str) -> Iterator[Settings]:
    """Yield settings that make *field* a tag, for each way in which its name could be a path."""
    records = settings.pop("records", {})
    if not records and (in_list := re.fullmatch(r"([^\[]*)(?:\[\d+\])+\.(.+)", field)):
        records = {"path": in_list[1], "rest": True} if in_list[1] else {}
        field = in_list[2]
    prefix = records["value"] + "." if "value" in records else ""
    for path in (field, f"`{field}`"):
        tags = [*settings.get("payload_tags", []), prefix + path]
        yield settings | ({"records": records} if records else {}) | {"payload_tags": tags}


class Label(NamedTuple):
    """A field that seems to say which sensor a record is from. The greatest is the most likely."""

    is_named: bool
    explains: bool
    name: str
    evidence: str


def _categories(record: Record) -> dict[str, int | str]:
    integers = {name: int(each) for name, each in record.numbers.items() if each >= 0 and each.is_integer()}
    return integers | {name: text for name, text in record.texts.items() if not NUMERIC_TEXT.fullmatch(text)}


def _is_status(name: str, values: Sequence[int | str]) -> bool:
    return bool(STATUS_KEY.search(words(name))) or all(STATUS_TEXT.fullmatch(str(each)) for each in values)


def _labels(records: Sequence[Record]) -> Iterator[Label]:
    rows = [_categories(record) for record in records]
    readings = _readings(records)
    varying = (each for each in _columns(rows).items() if 1 < len(set(each[1])) <= max(8, 0.8 * len(each[1])))
    for name, values in islice(varying, MAX_COMPARED_FIELDS):
        key = words(name)
        is_named = bool(LABEL_KEY.search(key) or IDENTITY_KEY.fullmatch(key))
        if _is_counter(name) or (not is_named and _is_status(name, values)):
            continue
        labelled = [(row[name], each.numbers) for row, each in zip(rows, records, strict=True) if name in row]
        for field in readings:
            pairs = [(label, numbers[field]) for label, numbers in labelled if field in numbers]
            labels = list(dict(pairs))
            is_text = all(isinstance(label, str) for label in labels)
            if field == name or len(labels) < 2:
                continue
            if (is_named and is_text and not key.endswith("id")) or _take_turns(pairs, is_named, is_text):
                examples = ", ".join(_quoted(str(each)) for each in labels[:3]) + ", ..." * (len(labels) > 3)
                evidence = f"{_quoted(name)} alternates among {examples}, but {_quoted(field)} is one series."
                yield Label(is_named, _explains(pairs), name, evidence)


def _take_turns(pairs: Sequence[tuple[int | str, float]], is_named: bool, is_text: bool) -> bool:
    """Return True if the labels of these readings change like sensors' names, unlike a state or a count."""
    labels = [label for label, _ in pairs]
    count = len(labels)
    distinct = len(set(labels))
    changes = sum(a != b for a, b in pairwise(labels))
    returns = changes - distinct + 1  # to a label that was seen before
    if is_named:
        return returns > 0
    if returns < 2 or 2 * distinct > count or set(labels) == {0, 1}:
        return False
    is_rotation = all(a == b for a, b in zip(labels, labels[distinct:], strict=False))
    is_frequent = changes >= max(6, count / 3)
    if is_text:
        return is_rotation or is_frequent or (changes >= count / 8 and _explains(pairs))
    if len(set(pairs)) == distinct:  # perhaps one reading in two units
        return is_rotation and count >= MIN_PATTERN_MESSAGES
    return (is_rotation or is_frequent) and _explains(pairs)


def _explains(pairs: Sequence[tuple[Any, float]]) -> bool:
    """Return True if the number jumps with the label, and hardly moves between equal labels."""
    groups = _columns([dict([pair]) for pair in pairs]).values()
    within = [abs(b - a) for numbers in groups for a, b in pairwise(numbers)]
    across = [abs(b[1] - a[1]) for a, b in pairwise(pairs) if a[0] != b[0]]
    return bool(within) and 4 * fmean(within) < fmean(across)


def _interleaved(trial: Trial) -> Iterator[str]:
    """Describe series that jump between levels in a fixed rhythm, with nothing to tell them apart."""
    for records in trial.sensors.values():
        categories = _columns([_categories(record) for record in records])
        states = {len(set(values)) for name, values in categories.items() if _is_status(name, values)}
        periods = [each for each in (2, 3, 4) if all(each % count for count in states - {1})]
        for field, values in _readings(records).items():
            for period in periods if len(values) >= 2 * MIN_PATTERN_MESSAGES else ():
                if len(set(values)) > 2 * period and 10 * _mean_step(values, period) < _mean_step(values):
                    levels = ", ".join(f"{value:g}" for value in values[-period:])
                    yield f"{_quoted(field)} jumps between levels in turn ({levels}), like several sensors."


def _check_unused_time(trial: Trial) -> tuple[str, Trial]:
    """Look for a time that changes with the messages, under a key that `auto` does not know."""
    columns = _columns([record.texts for record in trial.records])
    if any(record.time is not None for record in trial.records) or columns.keys() & TIME_KEYS:
        return "", trial
    for name, texts in columns.items():
        is_changing = 2 * len(set(texts)) > max(len(trial.payloads), 2)
        if is_changing and "[" not in name and all(map(ISO_TIME.match, texts)):
            better = trial.with_settings(trial.settings | {"event_time": {"path": name}})
            if any(record.time is not None for record in better.records):
                return f"{_quoted(name)} looks like a time, but the readings are placed by arrival.", better
    return "", trial


def _check_stuck_clock(trial: Trial) -> tuple[str, Trial]:
    """Look for a sensor whose values change and return while its time stands still."""
    for records in trial.sensors.values():
        times = {record.time or 0 for record in records}
        is_stuck = len(times) == 1 and min(times) > UNSET_CLOCK_MICROSECONDS
        if not is_stuck or len({record.message for record in records}) < MIN_RUN_MESSAGES:
            continue
        for values in _readings(records).values():
            if sum(a != b for a, b in pairwise(values)) >= len(set(values)):
                message = (
                    "The time stands still while the values change, so equal values are left out as repeats."
                    " The rule discards all stated times, and uses arrival."
                )
                return message, trial.with_settings(trial.settings | {"clock": "arrival"})
    return "", trial


def _check_dips(trial: Trial) -> tuple[str, Trial]:
    """Look for numbers that only rise, except for single readings far below both neighbours."""
    faults: dict[str, list[float]] = {}
    for records in trial.sensors.values():
        in_order = sorted((each for each in records if not each.is_bad), key=lambda each: each.time or 0)
        for field, values in _columns([record.numbers for record in in_order]).items():
            triples = zip(values, values[1:], values[2:], strict=False)
            dips = [value for before, value, after in triples if 2 * value < before <= after and before > 0]
            if not dips or len(values) < MIN_RUN_MESSAGES * len(dips):
                continue
            others = [value for value in values if value not in dips]
            if others == sorted(others) and len(set(others)) >= MIN_RUN_MESSAGES - 1:
                faults[field] = sorted({*faults.get(field, ()), *dips})
    if not faults:
        return "", trial
    message = (
        f"{_quoted(next(iter(faults)))} rises like a meter, but falls for single readings. The increase"
        " ignores them, but they lower the minimum and the mean. The rule leaves out these values."
    )
    return message, trial.with_settings(trial.settings | {"faults": faults})


def advice(doubts: Sequence[Doubt]) -> list[dict[str, Any]]:
    """Merge doubts of equal cause and settings, and give each group a rule. Larger groups come first."""
    groups: dict[tuple[str, str, str], list[Doubt]] = {}
    for doubt in sorted(_one_for_each_rule(doubts)):
        cause = EXAMPLES.sub("", doubt.message)
        groups.setdefault((doubt.kind, cause, doubt.settings), []).append(doubt)
    ranked = sorted(groups.values(), key=lambda group: (not group[0].settings, -len(group)))
    return [
        _advice_for(group)
        for kind in KINDS
        for group in [each for each in ranked if each[0].kind == kind][:MAX_ADVICE_PER_KIND]
    ]


def _one_for_each_rule(doubts: Sequence[Doubt]) -> list[Doubt]:
    """Join the doubts that one rule of one topic addresses, so that the rule is suggested once."""
    joined: dict[tuple[str, str], Doubt] = {}
    for doubt in sorted(doubts):
        key = (doubt.topic, doubt.settings or doubt.kind)
        if earlier := joined.get(key):
            joined[key] = earlier._replace(message=f"{earlier.message} {doubt.message}")
        else:
            joined[key] = doubt
    return list(joined.values())


def _advice_for(group: Sequence[Doubt]) -> dict[str, Any]:
    first = group[0]
    topics = list(dict.fromkeys(doubt.topic for doubt in group))
    # A wildcard could take topics from other rules, so the filter lists each topic.
    filters = [topic for topic in topics if topic and not re.search(r"[+#\0]", topic)]
    rule = ""
    if first.settings and filters:
        # The checksum keeps the name apart from those of rules that were pasted earlier.
        checksum = zlib.crc32(ascii((first.kind, first.settings, filters)).encode())
        stem = "_".join(re.findall(r"[a-z][a-z0-9]*", filters[0].lower()))[:24].rstrip("_") or "topic"
        head = {"name": f"{stem}_{checksum:08x}", "filter": filters if len(filters) > 1 else filters[0]}
        rule = "\n".join(["[[rule]]", *toml_lines(head), first.settings])
    return {
        "kind": first.kind,
        "topics": [printable(topic) for topic in topics[:MAX_LISTED_TOPICS]],
        "topic_count": len(topics),
        "message": printable(first.message),
        "sample": printable(first.sample),
        "rule": rule,
    }

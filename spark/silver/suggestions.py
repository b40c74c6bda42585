"""Propose the keys of a rule for sample payloads, and write them as TOML. `trials` tries the proposals."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import UTC
from itertools import pairwise
from typing import Any

from spark.silver.layout import Layout
from spark.silver.paths import spell_path
from spark.silver.points import QUANTITY
from spark.silver.times import has_zone, parse_time
from spark.silver.values import NUMBER

Settings = dict[str, Any]  # a [[rule]] table without its name and filter

AUTO: Settings = {"format": "auto", "fallback": "text"}
MAX_COLUMNS = 40
MAX_SAMPLE_CHARACTERS = 200
MAX_TEMPLATE_CHARACTERS = 2000
# These patterns are possessive, so that a failing match takes linear time.
TOKEN_PATTERN = r"[\w.+%°−-]++"
DECIMAL_PATTERN = r"[-+−]?\d++(?:[.,]\d++)?+(?:[eE][-+]?\d++)?+"
DATE_PATTERN = (
    r"\d{4}[-/.]\d\d?[-/.]\d\d?|\d\d?[-/.]\d\d?[-/.]\d{4}|\d\d?/\d\d?/\d\d"
    r"|(?:(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun),? )?(?:\d\d?[ -])?"
    r"(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)[ -]++\d{1,4}"
)
CLOCK_PATTERN = r"\d\d?:\d\d(?::\d\d)?(?:\.\d++|,\d{3}(?= ))?(?: ?[AP]M)?"
ZONE_PATTERN = r"Z|[-+]\d\d(?::?\d\d)?| [-+]\d{4}| (?:UTC|GMT|[A-Z]{1,2}[SDE]T)"
TIME = re.compile(
    rf"(?:(?:(?:{DATE_PATTERN})(?:,? |[T_]))?{CLOCK_PATTERN}(?:{ZONE_PATTERN})?"
    rf"|\d{{8}}T\d{{6}}Z?|{DATE_PATTERN})(?![\w.])"
)
TOKEN = re.compile(rf"({TIME.pattern}|[-+−]?\d+,\d++(?:[eE][-+]?\d+)?(?![.,]?\d)|[\w.+%°−-]+)")
# Digits in groups: 1.249,3 and 1,249.3, or 1,249,300, 1,24,930, 1'249 and 1 249.
GROUPED_NUMBER = re.compile(
    r"(?<![\w.:])(?<!\d[-/])[1-9]\d{0,2}"
    r"(?:(?:\.\d{3})++,\d|(?:,\d\d)*,\d{3}(?:\.\d|,\d{3}(?!\d))|(?:,\d\d)+,\d{3}(?!\d)"
    r"|[ '’\xa0\u2009\u202f]\d{3}(?!\d))"
)
DETACHED_SIGN = re.compile(r"[-−][ \t]+\d|[–—][ \t]*\d|(?<!\S)\(\d[\d.,]*\)")  # "- 5", "–5" or "(5)"
CONTROL_CHARACTER = re.compile(r"[\0-\x01\x04-\x08\x0e-\x1f]")  # STX and ETX frame the lines of instruments


def printable(text: str) -> str:
    """Replace control characters by the escapes that TOML and JSON readers know."""

    def escaped(character: str) -> str:
        code = ord(character)
        short = {"\n": r"\n", "\r": r"\r", "\t": r"\t"}.get(character)
        return short or (f"\\u{code:04x}" if code <= 0xFFFF else f"\\U{code:08x}")

    return "".join(each if each.isprintable() else escaped(each) for each in text)


def shortened(text: str, limit: int = MAX_SAMPLE_CHARACTERS) -> str:
    return printable(text if len(text) <= limit else text[: limit - 3] + "...")


def quoted(text: str) -> str:
    return f'"{shortened(text, 40)}"'


def to_toml(value: Any) -> str:
    if isinstance(value, dict):
        return f"{{ {', '.join(toml_lines(value))} }}" if value else "{}"
    if isinstance(value, list):
        return f"[{', '.join(map(to_toml, value))}]"
    if isinstance(value, int | float):
        return str(value).lower()
    if "\\" in value and "'" not in value and value.isprintable():
        return f"'{value}'"
    return '"' + printable(re.sub(r'["\\]', r"\\\g<0>", value)) + '"'


def toml_lines(table: Settings) -> list[str]:
    keys = (key if re.fullmatch(r"[\w-]+", key, re.ASCII) else to_toml(key) for key in table)
    return [f"{key} = {to_toml(value)}" for key, value in zip(keys, table.values(), strict=True)]


def settings_of(layout: Layout) -> Settings:
    """Return the keys of a rule that reads what `auto` reads with *layout*, but guesses nothing."""
    paths = {"path": layout.records, "name": layout.name, "value": layout.value}
    records: Settings = {key: spell_path(path) for key, path in paths.items() if path}
    records |= {key: value for key, value in (("key", layout.key), ("rest", layout.rest)) if value}
    settings = dict(AUTO)
    if records or not layout.tags:
        settings["records"] = records
    if layout.tags:
        settings["payload_tags"] = [spell_path(path) for _, path in layout.tags]
    if layout.time:
        settings["event_time"] = {"path": spell_path(layout.time)}
    return settings


def text_formats(texts: Sequence[str]) -> Iterator[Settings]:
    """Yield rules that might find the numbers in *texts*, which are not JSON. The simplest comes first.

    Yield none that could take a part of a number for a reading.
    """
    if any(map(CONTROL_CHARACTER.search, texts)):
        return
    lines = texts[-1].splitlines()[:2]
    for delimiter in ";\t|,:" if lines and "=" not in lines[0] and "<" not in lines[0] else "":
        cells = [cell.strip() for cell in lines[0].split(delimiter)]
        settings: Settings = {"format": "csv"} | ({} if delimiter == "," else {"delimiter": delimiter})
        if not 1 < len(cells) <= MAX_COLUMNS:
            continue
        if delimiter == "," and _commas_may_be_in_numbers(texts):
            continue
        if len(lines) > 1 and not any(map(QUANTITY.fullmatch, cells)):
            yield settings | _event_time(cells, lines[1].split(delimiter))
        elif delimiter != ":" or _is_time(cells[0]):  # as collectd writes; otherwise a clock or a label
            names = _names([""] * len(cells), cells)
            yield settings | {"columns": names} | _event_time(names, cells)
    yield from _template(texts)


def _commas_may_be_in_numbers(texts: Sequence[str]) -> bool:
    """Return True if a comma could be a decimal comma or separate thousands, instead of columns."""
    rows = [line for text in texts for line in text.splitlines() if re.search(r"\d,\d", line)]
    if rows and all(GROUPED_NUMBER.search(row) or QUANTITY.fullmatch(row) for row in rows):
        return True
    return any(
        re.search(r"(?<![\w.])(?<!\d[-/:])\d+$", left)
        and re.match(r"\d++(?![.:/-])", right)
        and not (NUMBER.fullmatch(left.strip()) and NUMBER.fullmatch(right.strip()))
        for row in rows
        for left, right in pairwise(row.split(","))
    )


def _has_unclear_number(parts: Sequence[str]) -> bool:
    """Return True if the tokens of a text, which alternate with its gaps, may be pieces of a number."""
    text = "".join(parts)
    is_cut = any(
        gap == "," and left[-1].isdigit() and right[0].isdigit() and not ("." in left and "." in right)
        for left, gap, right in zip(parts[1::2], parts[2::2], parts[3::2], strict=False)
        if ":" not in left
    )
    return is_cut or bool(GROUPED_NUMBER.search(text) or DETACHED_SIGN.search(text))


def _template(texts: Sequence[str]) -> Iterator[Settings]:
    """Yield a pattern for the most common form of *texts*, with a group for each number and varying word."""
    bodies = [re.sub(r"\A<\?xml[^>]*>\s*", "", text) for text in texts if len(text) < MAX_TEMPLATE_CHARACTERS]
    splits = [TOKEN.split(body) for body in bodies if re.search(r"\d", body)]
    if not splits:
        return
    [(gaps, _)] = Counter(tuple(parts[::2]) for parts in splits).most_common(1)
    splits = [parts for parts in splits if tuple(parts[::2]) == gaps]
    if all(map(_has_unclear_number, splits)):  # one clear message shows what the separators mean
        return
    slots = list(zip(*(parts[1::2] for parts in splits), strict=True))
    labels = {}  # of the slots that become groups
    label = ""
    for index, slot in enumerate(slots):
        follows_label = gaps[index].endswith(("=", '="', "='", ">")) and label
        if follows_label or len(set(slot)) > 1 or QUANTITY.fullmatch(slot[0]) or TIME.fullmatch(slot[0]):
            labels[index] = label
            label = ""
        else:
            label = slot[0]
    examples = [slots[index][0] for index in labels]
    names = dict(zip(labels, _names(list(labels.values()), examples), strict=True))
    pattern = ""
    for index, gap in enumerate(gaps):
        space = r"\s+" if gap.isspace() and index - 1 in names and index in names else r"\s*"
        pattern += space.join(map(re.escape, re.split(r"\s+", gap)))
        if index in names:
            pattern += f"(?P<{names[index]}>{_group_pattern(slots[index])})"
        elif index < len(slots):
            pattern += re.escape(slots[index][0])
    if 0 < len(names) <= MAX_COLUMNS:
        if not pattern.startswith("<"):
            pattern = rf"(?m)^{pattern}\s*?$"  # without the end, a later "1,249.3" would be read as 1
        yield {"format": "regex", "pattern": pattern} | _event_time(list(names.values()), examples)


def _group_pattern(tokens: Sequence[str]) -> str:
    if TIME.fullmatch(tokens[0]):
        return _time_pattern(tokens[0])
    is_plain = all(re.fullmatch(TOKEN_PATTERN, each) for each in tokens)
    return TOKEN_PATTERN if is_plain else DECIMAL_PATTERN


def _time_pattern(example: str) -> str:
    """Return a pattern for any time that has as many words as *example*."""
    return re.sub(r"[^ ,]+| +", lambda part: " ++" if part[0].isspace() else r"[\w:./+-]++", example)


def _is_time(text: str) -> bool:
    return has_zone(text) and parse_time(text, "iso", UTC) is not None


def _names(labels: Sequence[str], examples: Sequence[str]) -> list[str]:
    """Return a distinct identifier for each column: its label, `time` for a leading time, or `v1`, `v2`..."""
    names: list[str] = []
    for label, example in zip(labels, examples, strict=True):
        name = label or ("time" if not names and (_is_time(example) or TIME.fullmatch(example)) else "")
        number = 0
        while not name.isidentifier() or name in names:
            number += 1
            name = f"{label if label.isidentifier() else 'v'}{number}"
        names.append(name)
    return names


def _event_time(names: Sequence[str], examples: Sequence[str]) -> Settings:
    """A large counter also looks like a time, so the name of the column has to agree."""
    for name, example in zip(names, examples, strict=False):
        if re.search(r"(?i)time|date|^ts$", name) and _is_time(example.strip()):
            return {"event_time": {"path": name}}
    return {}

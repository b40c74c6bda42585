"""The report as lines of a terminal."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from spark.page import numbers as n
from spark.page.caveats import notice
from spark.wording import counted

Column = tuple[str, Callable[[dict[str, Any]], str]]

DOUBT_ADVICE = (
    "They may have been misread. If a rule follows, paste it into a file that begins with builtin = "
    "true, above other rules, and pass that file with --schemas (in Python, rules=). "
    "If a topic already had a rule, add --redo once."
)


def text(report: dict[str, Any]) -> str:
    parts = list(filter(None, [headline(report), notice(report), audit(report["audit"])]))
    if report.get("decoding", {}).get("bronze"):
        parts.append(f"Decoding: {balance(report['decoding'])}")
    if report.get("readings", {}).get("points"):
        parts.append(f"Readings: {outcomes(report['readings'])}")
    period, totals = report["period"], report["totals"]
    if period["first"] is None:
        return "\n\n".join([*parts, "No messages in this period."]) + "\n"
    for title, by in (("Loudest topics", "topic"), ("Loudest clients", "client")):
        rows = report["top"][by]
        whole = totals["messages"] or 1
        columns: list[Column] = [
            (by, lambda row: n.name(row["name"])),
            ("messages", lambda row: n.count(row["messages"])),
            ("share", lambda row, whole=whole: n.percent(row["messages"] / whole)),  # type: ignore[misc]
            ("bytes", lambda row: n.size(row["bytes"])),
        ]
        parts.append(section(title, rows, columns))
    parts += [section(title, report_rows(report, key), columns) for title, key, columns in SECTIONS]
    parts.append(doubts(report.get("doubts", ())))
    return "\n\n".join(part for part in parts if part) + "\n"


def doubts(found: Sequence[dict[str, Any]]) -> str:
    """Return the doubts as TOML comments above their rules, so that the whole can be pasted."""
    parts = []
    for each in found:
        details = [f"#   {line}" for line in each.get("figures", ())] or [f"# For example: {each['sample']}"]
        lines = [f"# {topics_of(each)}: {each['message']}", *details, rules_of(each)]
        parts.append("\n".join(lines).rstrip())
    return "\n\n".join([f"# Check these topics. {DOUBT_ADVICE}", *parts]) if parts else ""


def warnings(found: Sequence[dict[str, Any]]) -> str:
    """Return what a run prints: the doubts that are warnings, and the number of the others."""
    parts = [doubts([each for each in found if each["warning"]])]
    if others := sum(each["topic_count"] for each in found if not each["warning"]):
        parts.append(f"# The report lists {counted(others, 'lesser doubt')}.")
    return "\n\n".join(filter(None, parts))


def rules_of(doubt: dict[str, Any]) -> str:
    """Return the rule of a doubt. A rule that only the user can confirm is a comment, so pasting is safe."""
    lines = doubt.get("possible_rule", "").splitlines()
    heading = (
        f"If that fits your devices, use this rule{' instead' * bool(doubt['rule'])}, without the # signs:"
    )
    return "\n".join([doubt["rule"], *(f"# {line}" for line in lines and [heading, *lines])]).strip()


def topics_of(doubt: dict[str, Any]) -> str:
    others = doubt["topic_count"] - 1
    return n.name(doubt["topics"][0], 200) + (f" and {others:,} more" if others else "")


def report_rows(report: dict[str, Any], key: str) -> list[dict[str, Any]]:
    if key == "values":
        return report["values"]["series"] if report.get("values") else []
    rows: list[dict[str, Any]] = report["latency"]["all"] if key == "latency" else report.get(key, [])
    return rows


def headline(report: dict[str, Any]) -> str:
    period, totals, sizes = report["period"], report["totals"], report["sizes"]
    if period["first"] is None:
        return "Report: nothing yet"
    lines = [
        f"Report: {n.moment(period['first'])} to {n.moment(period['last'])} UTC",
        f"  {counted(totals['messages'], 'message', n.count)}, {n.size(totals['bytes'])} of payload, "
        f"{counted(totals['topics'], 'topic', n.count)}, "
        f"{counted(totals['publishers'], 'publisher', n.count)}",
        f"  QoS 0/1/2: {n.count(totals['qos0'])} / {n.count(totals['qos1'])} / {n.count(totals['qos2'])}, "
        f"{n.count(totals['retained'])} retained, {n.count(totals['dup'])} sent again",
        "  payload " + ", ".join(f"{key} {n.payload_size(sizes[key])}" for key in ("p50", "p95", "p99")),
    ]
    return "\n".join(lines)


def audit(books: Sequence[dict[str, Any]]) -> str:
    if not books:
        return "Audit: nothing to audit"
    bad = [book for book in books if not book["ok"]]
    lines = [section(f"Audit: {'OK' if not bad else 'FAILED'}", books, AUDIT)]
    for book in bad:
        where = f"{book['kind']} of {book['node']}, epoch {book['epoch']}"
        ranges = ", ".join(f"{each['first']}-{each['last']}" for each in book["missing_ranges"][:10])
        lines.append(f"  {where}: {reason(book)}" + (f"; missing: {ranges}" if ranges else ""))
    return "\n".join(lines)


def balance(counts: dict[str, Any]) -> str:
    """The equation of the decoding audit, and how to repair hours that fail it."""
    names = ["decoded", "quarantined", "unmatched", *(["pending"] if counts["pending"] else [])]
    sign = "=" if counts["bronze"] == sum(counts[name] for name in names) else "!="
    line = f"{counted(counts['bronze'], 'message')} {sign} "
    line += " + ".join(f"{counts[name]:,} {name}" for name in names)
    if failed := counts["failed_hours"]:
        hours = ", ".join(failed[:6]) + (" and later" if len(failed) > 6 else "")
        line += f". FAILED: rows are missing or repeated in {hours}; run spark.decode --redo"
    return line


def outcomes(counts: dict[str, Any]) -> str:
    """Return the equation of the points, and name the topics of those that were left out."""
    commands = "command" if counts["commands"] == 1 else "commands"
    words = {"repeated": "repeated", "bad": "of bad quality", "commands": commands}
    line = f"{counted(counts['points'], 'point')} = {counts['used']:,} used"
    line += f" ({counts['by_arrival']:,} placed by arrival)"
    line += "".join(f" + {counts[name]:,} {word}" for name, word in words.items() if counts[name])
    topics = [f"{n.name(row['topic'])} ({row['repeated'] + row['bad']:,})" for row in counts["topics"][:3]]
    return f"{line}. Most left out: {', '.join(topics)}" if topics else line


def reason(book: dict[str, Any]) -> str:
    """Why the books of one epoch do not balance."""
    words = {
        "missing": "offsets missing",
        "duplicates": "rows twice",
        "damaged": "offsets in damaged segments",
        "lost_in_log": "records gone from the log before they were read",
    }
    found = [f"{n.count(book[name])} {text}" for name, text in words.items() if book[name]]
    return ", ".join(found) or "balanced" if book["ok"] else ", ".join(found) or "rows and offsets differ"


def section(title: str, rows: Sequence[dict[str, Any]], columns: Sequence[Column]) -> str:
    """A table with its title; nothing where there are no rows."""
    if not rows:
        return ""
    cells = [[head for head, _ in columns], *([show(row) for _, show in columns] for row in rows)]
    widths = [max(len(row[at]) for row in cells) for at in range(len(columns))]
    lines = [line(row, widths) for row in cells]
    return "\n".join([title, lines[0], "  " + "  ".join("-" * width for width in widths), *lines[1:]])


def line(cells: Iterable[str], widths: Sequence[int]) -> str:
    first, *others = list(cells)
    right = [cell.rjust(width) for cell, width in zip(others, widths[1:], strict=True)]
    return "  " + "  ".join([first.ljust(widths[0]), *right]).rstrip()


def shown(key: str, write: Callable[[Any], str] = n.count) -> Callable[[dict[str, Any]], str]:
    return lambda row: write(row[key])


AUDIT: list[Column] = [
    ("kind", shown("kind", str)),
    ("node", shown("node", str)),
    ("epoch", shown("epoch", str)),
    ("first", shown("first", str)),
    ("last", shown("last", str)),
    *((name, shown(name)) for name in ("rows", "missing", "duplicates", "quarantined", "lost")),
    ("ok", lambda row: "yes" if row["ok"] else "NO"),
]
VALUES: list[Column] = [
    ("topic", lambda row: n.name(row.get("series", row["topic"]))),
    ("field", shown("field", n.name)),
    ("values", shown("count")),
    *((name, shown(name, "{:.10g}".format)) for name in ("min", "max")),
]
PERCENTILES = ("p50", "p95", "p99")
SECTIONS: list[tuple[str, str, list[Column]]] = [
    (
        "Latency",
        "latency",
        [
            ("kind", shown("kind", str)),
            ("QoS", shown("qos", str)),
            ("count", shown("count")),
            *((name, shown(name, n.microseconds)) for name in PERCENTILES),
        ],
    ),
    (
        "Dropped",
        "drops",
        [("reason", shown("reason", n.name)), ("root", shown("root", n.name)), ("count", shown("count"))],
    ),
    (
        "Event times",
        "late",
        [
            ("rule", shown("rule", n.name)),
            ("messages", shown("messages")),
            *((name, shown(name, n.milliseconds)) for name in PERCENTILES),
            ("over 10 min", shown("over_watermark")),
            ("future", shown("future")),
        ],
    ),
    (
        "Payloads in quarantine",
        "quarantine",
        [("rule", shown("rule", n.name)), ("reason", shown("reason", n.name)), ("count", shown("count"))],
    ),
    ("Unmatched topics", "unmatched", [("topic", shown("topic", n.name)), ("messages", shown("messages"))]),
    ("Decoded values", "values", VALUES),
    (
        "Clients with trouble",
        "clients",
        [
            ("client", shown("client_id", n.name)),
            *((name, shown(name)) for name in ("connections", "refused", "takeovers", "keep_alive_losses")),
            ("connected", shown("connection_seconds", n.seconds)),
        ],
    ),
    (
        "Silent topics",
        "dead",
        [
            ("topic", shown("topic", n.name)),
            ("last", shown("last", n.moment)),
            ("usual gap", shown("mean_gap", n.seconds)),
        ],
    ),
]

"""Find the unreadable table file in a Spark error, and say how to rebuild it."""

from __future__ import annotations

import re
from urllib.parse import unquote

FILE = re.compile(r"(?:while reading (?:parquet )?file|read footer for file):? \S*?(\w+:/\S+?\.parquet)\b")
LAYER = re.compile(r".*/(bronze|silver|gold|quarantine[/_]lines|quarantine|log_gaps)[/_]")
OTHER_CAUSES = ("OutOfMemoryError", "FileNotFoundException", "FILE_NOT_EXIST")
DECODE_AGAIN = "delete it and decode its hour again with --redo (in Python, redo())"
REMEDIES = {
    "gold": "remove its table, which the next report rebuilds",
    "silver": DECODE_AGAIN,
    "quarantine": DECODE_AGAIN,
}


def damage_advice(error: Exception) -> str | None:
    text = str(error)
    found = FILE.search(text)
    if found is None or any(cause in text for cause in OTHER_CAUSES):
        return None
    file = re.sub("^file:/+", "/", unquote(found[1]))
    layer = LAYER.match(file)
    remedy = REMEDIES.get(layer[1] if layer else "", "ingest the log again into a new `out` or `database`")
    causes = re.findall(r"^Caused by: (.*)", text, re.MULTILINE)
    cause = f" ({causes[-1][:200]})" if causes else ""
    return f"cannot read {file}{cause}. If the file is damaged, restore it from a backup, or {remedy}"

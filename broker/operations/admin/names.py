"""Tells the dashboard which words of a report are names that it can open."""

from __future__ import annotations

from collections.abc import Iterable
from typing import get_args, get_type_hints

from broker.core.service import Name
from broker.operations.admin.openapi import STRING, array, record
from broker.operations.admin.routing import Json
from broker.queues.names import QUEUE
from broker.runtime.diagnostics import quote

NAMES = array(
    record(kind={**STRING, "enum": get_args(get_type_hints(Name)["kind"])}, name=STRING, label=STRING)
)


def describe_names(names: Iterable[Name], text: str) -> list[Json]:
    """`label` is how *text* writes the name. It is empty if the text only implies it."""
    return [
        {"kind": each.kind, "name": each.name, "label": _find_label(each, text)}
        for each in dict.fromkeys(names)
        if each.name
    ]


def _find_label(name: Name, text: str) -> str:
    """Prefer a spelling with the kind, because a client and its user often have the same name."""
    spellings = [f"{name.kind} {quote(name.name)}", quote(name.name)]
    if name.kind == "queue":
        spellings += [QUEUE + name.name, f"queue {name.name}"]
    return next((each for each in spellings if each in text), "")

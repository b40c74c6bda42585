"""Describe a forward's state and problems in an operator's words."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from broker.config.forward import Forward, Unstated
from broker.core.forward_backlog import ForwardBacklog, describe_duration
from broker.core.service import Name, Problem
from broker.forwards.destination import Destination
from broker.runtime.diagnostics import quote
from broker.topic.match import filters_overlap

WARNING_SHARE = 0.5
WHEN_FULL = {
    "reject": "QoS 1 and 2 publishers on its topics are refused",
    "drop_oldest": "its oldest messages are deleted",
}


class Status(NamedTuple):
    destination: Destination
    backlog: ForwardBacklog
    growth: float  # the share of the backlog's limit that is used up each second

    @property
    def outage(self) -> str:
        """Why messages cannot be saved now, or ""."""
        destination = self.destination
        backlog = self.backlog
        if backlog.waiting and destination.failure and (destination.is_failing or backlog.is_held_up):
            return destination.failure
        if backlog.waiting and backlog.is_stuck and not destination.fault:
            return f"{destination} has taken no message for over a minute"
        return destination.fault

    @property
    def is_behind(self) -> bool:
        return self.backlog.share > WARNING_SHARE or self.backlog.is_late

    @property
    def state(self) -> str:
        if self.outage:
            return "failing"
        if any(self.problems()):
            return "warning"
        return "working" if self.destination.saved else "idle"

    def problems(self) -> Iterator[Problem]:
        """The backlog and the dead letters are those of all nodes of a cluster."""
        name = self.destination.forward.name
        backlog = self.backlog
        if outage := self.outage:
            parts = [f"the forward {name} is failing: {outage}", *self._describe_backlog()]
            if waiting := backlog.longest_wait:
                parts.append(
                    f"the message on {quote(waiting.topic_name)} has waited longest, and "
                    f"`pybroker ctl dead {name} --reject {waiting.offset}` makes it a dead letter"
                )
            if self.destination.is_refusal and outage == self.destination.failure:
                command = f"pybroker ctl dead {name} --reject all"
                remedy = f"make dead letters of the refused messages with `{command}`"
                parts.append(f"fix the cause, or {remedy}, unless every message fails")
            topics = (Name("topic", waiting.topic_name),) if waiting else ()
            yield Problem("; ".join(parts), "forwards", topics)
        elif backlog.is_late:
            remedy = f"unless it is catching up, {self.destination.LATE_REMEDY}"
            yield _shared_problem(
                f"the forward {name} is over a minute behind", *self._describe_backlog(), remedy
            )
        elif self.is_behind or backlog.held_room:
            yield _shared_problem(f"the forward {name} is behind", *self._describe_backlog())
        if count := backlog.dead_letters:
            fact = f"the forward {name} has {count} dead letter{'' if count == 1 else 's'}"
            advice = f"use `pybroker ctl dead {name}` with `--retry all` or `--delete`"
            yield _shared_problem(fact, *backlog.dead_details, advice)
        yield from (Problem(text, "forwards") for text in describe_doubts(self.destination))

    def _describe_backlog(self) -> Iterator[str]:
        backlog = self.backlog
        if not backlog.waiting:
            return
        age = f", for at most {describe_duration(backlog.maximum_age)}" if backlog.maximum_age else ""
        yield ("1 message waits" if backlog.waiting == 1 else f"{backlog.waiting} messages wait") + age
        effect = WHEN_FULL[self.destination.forward.overflow]
        level = "more than half full" if backlog.share > WARNING_SHARE else f"{backlog.share:.0%} full"
        if backlog.share + backlog.share / backlog.waiting > 1:  # another such message would not fit
            yield f"the backlog is full, so {effect}"
        elif 0 < self.growth * backlog.maximum_age < 1 - backlog.share:
            yield f"the backlog is {level}, and at this rate messages expire before it is full"
        elif self.growth > 0:
            left = describe_duration((1 - backlog.share) / self.growth)
            yield f"the backlog is {level}, and at this rate will be full in {left}; then {effect}"
        else:
            yield f"the backlog is {level}, and is not growing; when it is full, {effect}"
        if backlog.held_room:
            yield backlog.held_room


def _shared_problem(*parts: str) -> Problem:
    return Problem("; ".join(parts), "forwards", is_shared=True)


def describe_doubts(destination: Destination) -> list[str]:
    doubts = destination.doubts.copy()  # threads change it
    return [f"in the forward {destination.forward.name}, {text}" for text in doubts.values()]


def describe_settings(forward: Forward) -> list[str]:
    """Name the settings that are valid, but may not do what the operator expects."""
    return [*_describe_exclusions(forward), *_describe_overflow(forward)]


def _describe_exclusions(forward: Forward) -> Iterator[str]:
    topic_filter = re.sub(r"\{\w+(:path)?\}", lambda found: "#" if found[1] else "+", forward.topic)
    for excluded in forward.exclude:
        if "*" in excluded:
            yield f"{quote(excluded)} in `exclude` matches only a literal *; use + or # for whole levels"
        elif not filters_overlap(excluded, topic_filter):
            yield f"{quote(excluded)} in `exclude` can match no topic of {quote(forward.topic)}"


def _describe_overflow(forward: Forward) -> list[str]:
    """Name the choice that the operator has not made."""
    if not isinstance(forward.overflow, Unstated):
        return []
    return [
        f"if an outage fills the backlog, {WHEN_FULL['reject']}, so subscribers miss those messages too; "
        'confirm that with overflow = "reject", or put live traffic first with overflow = "drop_oldest"'
    ]

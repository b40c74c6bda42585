"""Collects what is wrong now, for the dashboard's overview and `pybroker ctl status`."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from math import inf

from broker.config.http import placeholder_warnings
from broker.core.drop_reporter import look_up_drop
from broker.core.service import Name, Problem
from broker.core.state import Core
from broker.errors import MqttError, ReasonCode
from broker.mqtt.window import describe_full_window
from broker.operations.device_info import find_user, is_denied
from broker.packet.message import Message
from broker.runtime.diagnostics import quote

RECENT_SECONDS = 60  # a drop or a refusal is a current problem for this long


class ProblemFinder:
    """Asks the services for their problems, and adds those that the broker's counters show."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._last_drops: dict[str, tuple[float, str]] = {}  # the time and the ClientID, by reason
        self._last_refusal = ""
        self._refused = ("", "")  # its ClientID and topic
        self._was_denial = False  # of the last refusal
        core.drop_observers.append(self._record_drop)
        core.publishing.drop_reporter.refusal_observers.append(self._record_refusal)

    def _record_refusal(self, client_id: str, message: Message, error: MqttError) -> None:
        self._last_refusal = f"{error!s:.300}"
        self._refused = (client_id, message.topic_name)
        self._was_denial = error.reason == ReasonCode.NOT_AUTHORIZED

    def _record_drop(self, client_id: str, message: Message | None, reason: str) -> None:
        if look_up_drop(reason).level != logging.INFO:
            self._last_drops[reason] = (self._core.clock(), client_id)

    def find(self) -> Iterator[Problem]:
        core = self._core
        now = core.clock()
        for service in core.services:
            yield from service.problems()
        if core.access.reload_error:
            yield Problem(f"the last reload failed, and a restart may fail too: {core.access.reload_error}")
        if core.hooks.sys_values().get("log/state", "ok") != "ok":
            yield Problem("the message log cannot be written (message_log.path)")
        yield from map(Problem, core.hooks.caller.outages.describe_recent())
        denial = ""
        names: tuple[Name, ...]
        for reason, (dropped_at, client_id) in self._last_drops.items():
            if now - dropped_at < RECENT_SECONDS:
                cause = core.publishing.drop_reporter.explain(reason, client_id)
                names = (Name("client", client_id),)
                if look_up_drop(reason).stage == "admission":
                    if self._was_denial and self._is_listed_as_denied(client_id):
                        denial = self._last_refusal
                        continue
                    cause = self._last_refusal or cause
                    names += self._name_refusal()
                text = f"most recently for {quote(client_id)}: {cause} [{reason}]"
                yield Problem(f"messages were dropped in the last minute, {text}", names=names)
        yield from self._denied_devices(denial)
        if waiting := core.flow.waiting():
            publisher_id, subscriber_id = min(waiting)
            text = f"{quote(publisher_id)} waits for {quote(subscriber_id)}"
            text += describe_full_window(core, subscriber_id)
            names = (Name("client", publisher_id), Name("client", subscriber_id))
            yield Problem(f"slow subscribers are holding up publishers: {text}", "capacity", names)
        refusals = core.stats.refusals
        if now - max(refusals.last_at.values(), default=-inf) < RECENT_SECONDS:
            last = refusals.recent[-1]
            who = quote(last.client_id) if last.client_id else "one"
            text = f"most recently {who} from {last.address}: {last.text}"
            names = (Name("client", last.client_id), *_name_user(last.user_name, last.text))
            yield Problem(f"clients were refused in the last minute, {text}", "clients", names)
        yield from map(Problem, placeholder_warnings(core.config.http))

    def _name_refusal(self) -> tuple[Name, ...]:
        client_id, topic_name = self._refused
        user = _name_user(find_user(self._core, client_id), self._last_refusal)
        return (Name("client", client_id), Name("topic", topic_name), *user)

    def _is_listed_as_denied(self, client_id: str) -> bool:
        return bool(self._core.access.find(client_id)) and is_denied(self._core, client_id)

    def _denied_devices(self, recent_denial: str) -> Iterator[Problem]:
        core = self._core
        devices = core.access.devices
        latest = {**devices.denied_reads.by_client, **devices.denied_writes.by_client}
        names: tuple[Name, ...]
        if denied := [each for each in latest if self._is_listed_as_denied(each)]:
            example = f"{quote(denied[-1])} on {quote(latest[denied[-1]].topic)}"
            detail = f": {recent_denial}" if recent_denial else f", such as {example}"
            names = (Name("client", denied[-1]), Name("topic", latest[denied[-1]].topic))
            if recent_denial:
                names = self._name_refusal()
            text = f"connected devices are denied topics ({len(denied)}){detail}"
            yield Problem(text, "clients/denied", names)


def _name_user(user_name: str | None, text: str) -> tuple[Name, ...]:
    """Name the user only if the text does, because the name of a refused one may be a misplaced password."""
    return (Name("user", user_name),) if user_name and f"user {quote(user_name)}" in text else ()

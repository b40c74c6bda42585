"""Publishes the broker's statistics under `$SYS/broker/`."""

from __future__ import annotations

from broker.config import VERSION
from broker.core.filter_provider import FilterProvider
from broker.core.service import Service
from broker.core.source import SYS
from broker.core.state import Core
from broker.operations.mosquitto_sys import MosquittoValues
from broker.packet.message import Message
from broker.session.survey import BacklogSurvey
from broker.stats import sys_values
from broker.topic.match import match


def current_values(core: Core) -> dict[str, str]:
    """Return every statistic by its topic. This is the one source of `$SYS`, `/metrics` and the dashboard."""
    gauges: dict[str, int | str] = {"version": f"pybroker {VERSION}"}
    for service in core.services:
        gauges.update(service.gauges())
    gauges.update(core.hooks.sys_values())
    return sys_values(core.stats, gauges, core.clock())


class SysTopics(Service, FilterProvider):
    """Sends the current values to each new subscriber, and to all every `capacity.sys_interval` seconds."""

    def __init__(self, core: Core, backlogs: BacklogSurvey) -> None:
        self._core = core
        self._published_at = core.clock()
        self._mosquitto_values = MosquittoValues(core, backlogs)
        core.subscriptions.add_provider("$SYS", self)

    def gauges(self) -> dict[str, int | str]:
        core = self._core
        values: dict[str, int | str] = {
            "subscriptions/count": core.tree.count,
            "retained messages/count": len(core.retained),
            "store/messages/bytes": core.budget.used,
            "store/messages/limit_bytes": core.shortage.usage(on_disk=False)[1],
            "publishers/slowed": len({publisher_id for publisher_id, _ in core.flow.waiting()}),
            "publishers/slowdowns": core.flow.slowdown_count,
            **core.journal.gauges(),
        }
        if (shortage := core.disk_shortage) is not None and shortage.disk is not None:
            values["store/disk/used_bytes"] = shortage.disk.used_bytes
            values["store/disk/free_bytes"] = shortage.disk.free_bytes
            values["store/disk/limit_bytes"] = shortage.usage(on_disk=True)[1]
        return values

    def initial_messages(self, topic_filter: str) -> list[Message]:
        if not self._core.config.protocol.sys_topics:
            return []
        values = self._mosquitto_values.extend(current_values(self._core))
        return [Message(name, value.encode()) for name, value in values.items() if match(topic_filter, name)]

    def sweep(self, now: float) -> tuple[()]:
        self._mosquitto_values.sample(now)
        interval = self._core.config.capacity.sys_interval
        if interval and now - self._published_at >= interval:
            self._published_at = now
            self.publish()
        return ()

    def publish(self) -> None:
        """Publish every value. They are not retained, so `commit` never waits."""
        for message in self.initial_messages("$SYS/#"):
            self._core.publishing.commit(SYS, message)

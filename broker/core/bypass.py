"""Tells the fast lane which messages it may forward without the publish pipeline."""

from __future__ import annotations

from typing import Any

from broker.core.sink import TopicSink
from broker.core.state import Core
from broker.errors import MqttError, TopicNameInvalid
from broker.topic.tree import Route


class Bypass:
    """Each answer holds until `tree.generation` changes. A cluster has no fast lane."""

    def __init__(self, core: Core) -> None:
        self._admission = core.admission
        self._sinks = core.sinks
        self._hooks = core.hooks
        self._router = core.router

    def allows(self, topic_name: str) -> bool:
        """Return False if the topic needs the pipeline, because it is refused or a sink handles it."""
        if not topic_name:
            return False
        is_ordinary = topic_name[0] != "$" and len(topic_name) <= self._admission.short_topic_length
        if is_ordinary and not self._sinks.watch_ordinary_topics:
            return True
        if self._sinks.find(topic_name):
            return False
        try:
            self._admission.check_topic(topic_name)
        except TopicNameInvalid:
            return False
        return True

    def route(self, topic_name: str) -> Route[Any] | None:
        """Return the recipients of the topic, or None if it needs the pipeline."""
        router = self._router
        if not self.allows(topic_name) or topic_name in router.fan_outs:
            return None
        route = router.tree.match_uncached(topic_name)
        permissions = router.read_permissions
        return route if permissions is None else permissions.restrict(route, topic_name)

    def run_sink(self, topic_name: str) -> TopicSink | None:
        """Return the sink whose `write_run` can replace the pipeline, because nothing else would act."""
        sinks = self._sinks.find(topic_name)
        if len(sinks) != 1 or self._hooks.inspects_publish or self._hooks.on_taken.is_handled:
            return None
        try:
            self._admission.check_topic(topic_name)
            if self._sinks.stands_for_others(topic_name) or self._router.has_subscribers(topic_name):
                return None
        except MqttError:
            return None
        return sinks[0]

"""Turn the settings into the limits of each queue and stream."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from broker.config.queues import Queues, RetentionRule, Streams, parse_retention_rule
from broker.config.schema import Default
from broker.queues.names import MAX_IN_FLIGHT, QUEUE
from broker.queues.storage import LogPolicy, Retention
from broker.topic.match import match

STREAM_EXPIRY_FACTOR = 10  # an unused stream keeps its epoch for this many times its maximum age


@dataclass(frozen=True, slots=True, kw_only=True)
class QueuePolicy:
    """Special rules for a queue that another part of the broker manages."""

    in_flight: int = MAX_IN_FLIGHT  # caps what subscribers ask for
    publishers: frozenset[str] = frozenset()  # the ClientIDs that may publish; empty allows all
    keep_all: bool = False  # no retention or expiry: the manager trims the queue
    persistent: bool = False  # subscribers are registered as persistent
    write_every_ack: bool = False


DEFAULT_POLICY = QueuePolicy()


def queue_limits(settings: Queues, policies: Mapping[str, QueuePolicy]) -> LogPolicy:
    """Return the limits of all queues. *policies* is keyed by log name."""
    rules = [parse_retention_rule(rule) for rule in settings.retention_for]
    default = RetentionRule("#", settings.maximum_messages, settings.maximum_bytes, settings.maximum_age)

    def retention_for(log_name: str) -> Retention:
        if policies.get(log_name, DEFAULT_POLICY).keep_all:
            return Retention()
        _, messages, size, age = _first_match(rules, log_name.removeprefix(QUEUE)) or default
        is_default = isinstance(age, Default)
        return Retention(
            messages,
            size,
            0 if is_default else age,
            spare_age=age if is_default else 0,
            reject=settings.overflow == "reject",
            keeps_jobs=settings.overflow == "keep_jobs",
            reports_unread=True,
            expiry=settings.expiry,
        )

    return LogPolicy(retention_for, settings.maximum_queues, settings.maximum_total_bytes, "queues")


def delay_limits(settings: Queues) -> LogPolicy:
    """Return the limits of the logs in which delayed jobs wait."""
    return LogPolicy(maximum_total_bytes=settings.maximum_total_bytes, section="queues")


def stream_limits(settings: Streams) -> LogPolicy:
    """Return the limits of all streams."""
    rules = [parse_retention_rule(rule) for rule in settings.retention_for]
    default = RetentionRule("#", settings.maximum_messages, 0, settings.maximum_age)

    def retention_for(topic_name: str) -> Retention:
        _, messages, size, age = _first_match(rules, topic_name) or default
        is_listed = any(match(topic_filter, topic_name) for topic_filter in settings.topics)
        return Retention(messages, size, age, expiry=STREAM_EXPIRY_FACTOR * age, is_always_recorded=is_listed)

    return LogPolicy(
        retention_for, settings.maximum_streams, settings.maximum_total_bytes, "streams", is_history=True
    )


def _first_match(rules: Sequence[RetentionRule], name: str) -> RetentionRule | None:
    return next((rule for rule in rules if match(rule.name_filter, name)), None)

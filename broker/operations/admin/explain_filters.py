"""The findings of `explain` about a session's topic filters and groups."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from broker.errors import MqttError
from broker.operations.admin.findings import Finding
from broker.queues.idle_workers import would_lose_jobs
from broker.queues.names import parse_filter
from broker.queues.session_feed import SessionFeed
from broker.runtime.diagnostics import quote
from broker.session.session import Session
from broker.topic.match import match
from broker.topic.name import split_share
from broker.topic.subscription import Subscription

MAX_LISTED_FILTERS = 5


def _is_idle_worker(session: Session, subscription: Subscription) -> bool:
    """Return True for a group's subscription at QoS 0, which an earlier release has stored."""
    if not (isinstance(session.optional.source, SessionFeed) and subscription.share_name):
        return False
    try:
        return would_lose_jobs(parse_filter(subscription.topic_filter)[0], subscription.qos)
    except MqttError:  # it is an ordinary filter
        return False


def check_groups(session: Session, matching: list[Subscription]) -> Iterator[Finding]:
    feed = session.optional.source
    members = feed.members if isinstance(feed, SessionFeed) else {}
    barred = [members[each.topic_filter] for each in matching if each.topic_filter in members]
    barred = [member for member in barred if member.is_barred]
    idle = [each for each in matching if _is_idle_worker(session, each)]
    for each in idle:
        text = f"Its filter {quote(each.topic_filter)} gets no jobs: a group would lose them at QoS 0."
        yield Finding("problem" if idle == matching else "warning", "qos_0", text, "Subscribe with QoS 1.")
    for member in barred:
        text = f"The client may not be in group {quote(member.target.group)}, so it gets none of its jobs."
        advice = "Remove the rule that denies the group and reload, or change the may_join_group hook."
        yield Finding(
            "problem" if len(barred) == len(matching) else "warning", "not_authorized", text, advice
        )


def describe_matches(matching: list[Subscription]) -> Iterator[Finding]:
    for each in matching[:MAX_LISTED_FILTERS]:
        yield Finding("ok", "subscribed", f"Its filter {quote(each.topic_filter)} matches at QoS {each.qos}.")
    if all(each.share_name for each in matching):
        text = "The subscription is shared, so each message goes to only one member of the group."
        yield Finding("warning", "shared", text, "To get every message, subscribe without $share/.")
    if all(each.no_local for each in matching):
        text = "The subscription excludes the messages that the client publishes itself."
        yield Finding("warning", "no_local", text, "To get those too, subscribe without No Local.")


def describe_no_match(session: Session, topic_name: str) -> Finding:
    filters = session.subscriptions
    text = "The client has no subscriptions."
    if filters:
        listed = ", ".join(map(quote, islice(filters, MAX_LISTED_FILTERS)))
        more = f" and {len(filters) - MAX_LISTED_FILTERS} more" if len(filters) > MAX_LISTED_FILTERS else ""
        text = f"None of its filters matches: {listed}{more}."
    for topic_filter in filters:
        if mistake := _find_mistake(split_share(topic_filter)[1], topic_name):
            text += f" {quote(topic_filter)} is close, but {mistake}."
            break
    advice = f"Subscribe to {quote(topic_name)}, and check that the SUBACK grants it."
    return Finding("problem", "no_matching_filter", text, advice)


def _find_mistake(topic_filter: str, topic_name: str) -> str:
    """Name the common mistake that keeps a filter from matching, if there is one."""
    if match(topic_filter.lower(), topic_name.lower()):
        return "topics are case-sensitive"
    if match(topic_filter.strip("/ "), topic_name.strip("/ ")):
        return "slashes and spaces at either end count"
    if topic_filter.startswith(("+", "#")) and match(topic_filter, topic_name.lstrip("$")):
        return "a leading wildcard does not match topics that begin with $"
    if match(f"{topic_filter}/#", topic_name):
        return "only # matches further levels"
    return ""

"""Explains whether a bridge, as the client `$bridge/<name>`, forwards a local topic."""

from __future__ import annotations

from collections.abc import Iterator

from broker.bridge.link import Link
from broker.operations.admin.findings import Finding
from broker.packet.message import Message
from broker.runtime.diagnostics import quote
from broker.topic.match import match


def examine_bridge(link: Link, topic_name: str, qos: int, size: int) -> Iterator[Finding]:
    context = link.context
    target = context.outgoing_rules.translate(topic_name)
    yield from _check_incoming(link, topic_name)
    if target is None:
        text = "No rule sends this topic to the remote broker."
        advice = 'Add a [[bridges.topics]] table with direction = "out" or "both".'
        yield Finding("problem", "no_matching_filter", text, advice)
        return
    qos = min(qos, target.qos)
    text = f"The rule {quote(target.rule.topic_filter)} sends it as {quote(target.topic_name)} at QoS {qos}."
    yield Finding("ok", "subscribed", text)
    yield from _check_link(link, qos)
    if problem := link.backlog.describe_refusal(Message(target.topic_name)):
        text = f"There is no room for it: {problem}."
        yield Finding("problem", "bridge_full", text, "Restore the link, or raise that limit.")
    maximum = min(context.settings.maximum_packet_size, link.limits.maximum_packet_size)
    if size + len(target.topic_name.encode()) > maximum:
        text = f"The link carries packets of up to {maximum} bytes."
        advice = "Raise the remote broker's limit or bridges.maximum_packet_size."
        yield Finding("problem", "packet_too_large", text, advice)
    for flight, history in link.outbox.retries.histories.items():
        if flight.topic_name == target.topic_name:
            text = f"An earlier message on this topic is being retried: {history.reason}."
            yield Finding("delay", "bridge_retrying", text, "See the remote broker's log and limits.")
            break


def _check_link(link: Link, qos: int) -> Iterator[Finding]:
    context = link.context
    if context.is_connected:
        yield Finding("ok", "connected", f"The bridge is connected to {link.address}.")
        return
    text = f"The bridge is not connected: {context.last_error or 'it is still connecting'}."
    advice = "Check the remote broker, the network and the bridge's settings."
    if link.backlog.takes(qos):
        yield Finding("delay", "offline", f"{text} Messages queued: {link.gauges()['queued']}.", advice)
    else:
        setting = "limits.queue_qos_0" if context.settings.queue_offline else "bridges.queue_offline"
        yield Finding("problem", "bridge_offline", f"{text} This message is not queued ({setting}).", advice)


def _check_incoming(link: Link, topic_name: str) -> Iterator[Finding]:
    context = link.context
    rules = context.incoming_rules.all
    remote_topics = {
        rule.old_prefix + topic_name.removeprefix(rule.new_prefix)
        for rule in rules
        if rule.can_produce(topic_name)
    }
    # The bridge may have subscribed to the wider filter of another rule.
    filters = [
        rule.subscription for rule in rules if any(match(rule.topic_filter, each) for each in remote_topics)
    ]
    if granted := [each for each in filters if each in context.granted_filters]:
        yield Finding("ok", "bridge_incoming", f"The bridge receives this topic through {quote(granted[0])}.")
    elif refused := next(filter(link.explain_refusal, filters), ""):
        reason = link.explain_refusal(refused)
        text = f"The remote broker refuses the subscription to {quote(refused)}: {reason}."
        yield Finding("warning", "not_authorized", text, "Grant the bridge read access there.")
    elif filters:
        cause = "the bridge is not connected"
        advice = "See `pybroker ctl bridges`."
        if context.is_connected:
            cause = "the remote broker has not confirmed a subscription on this connection"
            advice += " Some services ignore a subscription with qos = 2."
        yield Finding("warning", "bridge_incoming", f"A rule lets this topic in, but {cause}.", advice)

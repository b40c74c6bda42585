"""Translate a `connection` block."""

from __future__ import annotations

import re

from broker.config import Bridge, BridgeTopic, from_table
from broker.config.schema import Section
from broker.errors import ConfigError
from broker.operations.mosquitto.directives import CIPHERS
from broker.operations.mosquitto.scope import Directive, Report, Scope, Table, without_empty

VERSIONS = {"mqttv31": "3.1.1", "mqttv311": "3.1.1", "mqttv50": "5"}
MOSQUITTO_WINDOW = 20  # the default of max_inflight_messages


def translate_bridge(scope: Scope, general: Scope) -> Table:
    """Return the [[bridges]] table. *general* holds the limits that mosquitto applies to every queue."""
    ca = scope.path("bridge_cafile") or scope.path("bridge_capath")
    if scope.text("bridge_cafile") and scope.text("bridge_capath"):
        scope.say("warning", "bridge_capath", "only bridge_cafile is used")
    if scope.text("bridge_protocol_version") == "mqttv31":
        scope.say("warning", "bridge_protocol_version", "the bridge uses MQTT 3.1.1 instead")
    uses_tls = any([ca, scope.flag("bridge_tls_use_os_certs")])
    if ca and scope.flag("bridge_tls_use_os_certs"):
        scope.say("warning", "bridge_tls_use_os_certs", f"only the authorities in {ca} are trusted")
    scope.say(
        "note", "connection", "for a trial beside mosquitto, remove this bridge, or it takes its messages"
    )
    clean_start = scope.flag("cleansession")
    local_clean_start = scope.flag("local_cleansession")
    if local_clean_start is None:
        local_clean_start = clean_start
    addresses = [_url(word, uses_tls) for directive in scope.all("address") for word in directive.words]
    if len(addresses) > 1:
        scope.say("warning", "address", "a bridge returns to its first address only when a connection ends")
    topics = [_topic(directive, scope.report) for directive in scope.all("topic")]
    table = without_empty(
        {
            "name": re.sub(r"[^A-Za-z0-9_.-]", "_", scope.heading.word),
            "address": addresses[0] if addresses else None,
            "fallback_addresses": addresses[1:],
            "version": scope.choice("bridge_protocol_version", VERSIONS) or "3.1.1",
            "client_id": scope.text("remote_clientid"),
            "user_name": scope.text("remote_username"),
            "password": scope.text("remote_password"),
            "ca": ca,
            "certificate": scope.path("bridge_certfile"),
            "key": scope.path("bridge_keyfile"),
            "check_hostname": False if scope.flag("bridge_insecure") else None,
            "ciphers": (scope.text("bridge_ciphers") or CIPHERS) if uses_tls else None,
            "alpn": scope.text("bridge_alpn"),
            "clean_start": clean_start,
            "queue_offline": False if local_clean_start else None,
            "keep_alive": scope.number("keepalive_interval") or 60,
            **_retry_delays(scope),
            "in_flight": _window(general),
            "maximum_packet_size": scope.number("bridge_max_packet_size") or None,
            "maximum_messages": general.number("max_queued_messages") or None,
            "maximum_bytes": general.number("max_queued_bytes") or None,
            "queue_full": "drop_newest",
            "retain": scope.flag("bridge_outgoing_retain"),
            "bridge_bit": scope.flag("try_private"),
            **_state_topics(scope),
            "topics": topics,
        }
    )
    if not scope.report.has_errors:
        _validate(Bridge, table, scope.heading, scope.report)
    return table


def _url(address: str, uses_tls: bool) -> str:
    host, _, port = (address if ":" in address else f"{address}:1883").rpartition(":")
    if ":" in host:
        host = f"[{host.strip('[]')}]"
    return f"{'tls' if uses_tls else 'tcp'}://{host}:{port}"


def _window(general: Scope) -> int | None:
    """Return a window that was lowered on purpose. A restated default would only slow a distant link."""
    window = general.number("max_inflight_messages") or 0
    return window if 0 < window < MOSQUITTO_WINDOW else None


def _retry_delays(scope: Scope) -> Table:
    directive = scope.last("restart_timeout")
    if directive is None:
        return {}
    if not re.fullmatch(r"[0-9]{1,5}( [0-9]{1,5}){0,2}", directive.word):
        scope.report.add("error", directive, "expected up to three numbers of seconds")
        return {}
    delays = [max(1, int(word)) for word in directive.words[:2]]  # the third only resets the delay
    return {"retry_delay": delays[0], "maximum_retry_delay": delays[-1]}


def _state_topics(scope: Scope) -> Table:
    is_local_only = scope.flag("notifications_local_only")
    if scope.flag("notifications") is False:
        return {}
    topic_name = scope.text("notification_topic") or "$SYS/broker/connection/{client_id}/state"
    return {"state_topic": None if is_local_only else topic_name, "local_state_topic": topic_name}


def _topic(directive: Directive, report: Report) -> Table:
    """Translate `topic pattern [direction [qos [local-prefix [remote-prefix]]]]`."""
    pattern, *words = re.findall(r'"[^"]*"|\S+', directive.value)
    words = words[: next((index for index, word in enumerate(words) if word.startswith("#")), None)]
    words += ["out", "0", "", ""][len(words) :]
    direction, qos, local_prefix, remote_prefix, *extra = (word.strip('"') for word in words)
    if extra or qos not in ("0", "1", "2"):
        report.add("error", directive, "expected a pattern, a direction, a QoS and two prefixes")
    table = without_empty(
        {
            "filter": pattern.strip('"'),
            "direction": direction.lower(),
            "qos": int(qos) if qos in ("0", "1", "2") else None,
            "local_prefix": local_prefix or None,
            "remote_prefix": remote_prefix or None,
        }
    )
    is_shared = table["direction"] == "in" and table["filter"].startswith("$share/")
    if is_shared and (local_prefix or remote_prefix):
        report.add("warning", directive, "the prefixes apply to the filter that follows $share/NAME/")
    local_filter = local_prefix + (table["filter"].split("/", 2)[-1] if is_shared else table["filter"])
    report.use_topic(directive, local_filter)
    _validate(BridgeTopic, table, directive, report)
    return table


def _validate(section: type[Section], table: Table, directive: Directive, report: Report) -> None:
    try:
        from_table(section, table, "cannot be translated")
    except ConfigError as error:
        report.add("error", directive, str(error))

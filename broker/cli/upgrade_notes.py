"""Tells `pybroker check` which upgrade steps of the changelog apply to a broker's settings.

These changes let the broker start, so nothing else would show them before the old one is stopped. Replace
them after each release.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

from broker import AclFile, Broker, Config
from broker.config.paths import IN_MEMORY
from broker.config.schema import DAY, Default
from broker.core.listener_policy import ListenerPolicy
from broker.core.state import Core
from broker.store.database import format_of
from broker.store.repair.snapshot import open_read_only
from broker.store.schema import FORMAT
from broker.transport.address import parse_address

HEADING = 'if you upgrade from 0.15.0, these "Upgrade steps" in CHANGELOG.md may apply:'


def describe_upgrade(broker: Broker) -> list[str]:
    """Return the lines to print, or none if this release has already opened the store. Raise StoreError."""
    core = broker._core
    config = core.config
    has_store = config.store.path != IN_MEMORY and not config.cluster.enabled
    notes = [*_login_notes(core), *_rule_notes(core), *_cable_notes(core), *_feature_notes(config)]
    if not has_store:
        notes += _default_notes(config)
    elif os.path.isfile(config.store.path):
        with open_read_only(config.store.path) as database:
            if format_of(database) == FORMAT:
                return []
        notes += [*_default_notes(config), *_store_notes(config)]
    return [HEADING, *(f"  {text}" for text in notes)] if notes else []


def _login_notes(core: Core) -> Iterator[str]:
    config = core.config
    hooks = core.hooks
    relies_on_hooks = any(
        not config.verifies_logins(each.auth)
        and ListenerPolicy(config, each.tls, each.auth).anonymous != "everywhere"
        for each in config.listener_settings
    )
    if relies_on_hooks and not hooks.has_login:
        for name in (type(hook).__name__ for hook in hooks.all if "on_connect" in hook.provides):
            yield f"{name}.on_connect can only refuse, and admits no remote client; make it a LoginHook"
    if relies_on_hooks and hooks.needs_password:
        yield 'remote clients without a password need auth.anonymous = "everywhere" on their listener'
    if hooks.has_login and hooks.on_publish.is_handled:
        yield "if only on_publish confines a client, its login must return Permissions for Response Topics"
    if any(each.auth.brings_rights for each in config.listener_settings):
        yield "a login without `acl` is refused, like any other client to which acl.file grants nothing"
    if any(each.auth.jwt.enabled for each in config.listener_settings):
        yield "a token whose exp is in milliseconds is refused"
    http = config.http
    if http.listen and http.trust_loopback and (http.token or http.read_token or core.access.has_logins):
        yield "the dashboard and the admin API need http.token from this machine too"
    if http.listen and http.trust_loopback and (http.token or http.read_token):
        yield "/metrics needs http.read_token or http.token from this machine too"


def _rule_notes(core: Core) -> Iterator[str]:
    grants = core.access.grants
    if grants is None or not grants.has_login_rules:
        return
    for file in grants.sources.files.values():
        rules = file.rule_set.iterate() if isinstance(file, AclFile) else ()
        if denials := [rule.line_number for rule in rules if rule.access == "deny"]:
            yield f"denials in acl.file, as in line {min(denials)}, also hold against a login's permissions"


def _cable_notes(core: Core) -> Iterator[str]:
    config = core.config
    cable = config.cable
    if not cable.enabled:
        return
    if not cable.secret and (cable.is_protected or cable.broadcast_key or cable.api_key):
        if not cable.broadcast_key:
            yield "/_broadcast answers local programs with 401 until they send a cable.broadcast_key"
        if not cable.api_key:
            yield "/api/publish and /api/presence answer local programs with 401 without a cable.api_key"
    if cable.anonymous and cable.public_streams == "loopback":
        yield "with cable.anonymous, local clients cannot subscribe to unsigned stream names; sign the names"
    trusts_local_websockets = any(
        parse_address(each.address).websocket
        and ListenerPolicy(config, each.tls, each.auth).trusts_loopback_by_default
        for each in config.listener_settings
    )
    if cable.anonymous and trusts_local_websockets and not core.hooks.has_login:
        yield "with cable.anonymous, anonymous MQTT clients need a tcp:// listener"
    if cable.rpc_url and not config.websocket.origins:
        yield "cable refuses a page on another host that sends cookies, unless websocket.origins names it"
    if cable.redis_url:
        yield "a new consumer group delivers the broadcasts that the Redis stream already holds"


def _feature_notes(config: Config) -> Iterator[str]:
    log = config.message_log
    if log.path and log.fsync == "auto":
        yield "the message log syncs before each acknowledgement, which slows publishers (message_log.fsync)"
    if log.path and not {"wills", "program"} <= set(log.also):
        yield "the message log also has wills, and messages of the program and API (message_log.topics_out)"
    for forward in config.forwards:
        name = f"forward {forward.name}"
        is_influx = forward.format == "influx"
        is_webhook = not (is_influx or forward.table or forward.to.startswith("kafka:"))
        if is_webhook and forward.on_302 != "done":
            yield f'{name} no longer takes the answer 303 for saved, unless on_302 = "done"'
        if not forward.time_zone and (forward.columns or forward.time != "received_at"):
            yield f"{name} makes a dead letter of a time without an offset, unless it has a time_zone"
        if is_influx and not forward.fields:
            yield f"{name} also writes booleans, as 1 and 0, unless `types` says boolean"
    if config.forwards and config.store.path == IN_MEMORY and not config.cluster.enabled:
        yield "a stop waits for the backlog of the forwards, unless store.path names a file"
    for bridge in config.bridges:
        yield f"bridge {bridge.name} keeps the messages that the remote broker refuses, and can fill up"
    cluster = config.cluster
    if cluster.enabled and isinstance(cluster.replicas, Default) and cluster.initial_replicas > 1:
        yield "a new or restored cluster gets three copies (cluster.replicas), and needs a lease of 15 s"


def _default_notes(config: Config) -> Iterator[str]:
    defaults = Config()
    limits = config.limits
    if limits.session_expiry_interval == defaults.limits.session_expiry_interval or (
        limits.session_expiry_interval > 7 * DAY
        and limits.session_expiry_interval_3x == defaults.limits.session_expiry_interval_3x
    ):
        yield "offline sessions can last longer than seven days (limits.session_expiry_interval)"
    if limits.maximum_subscriptions == defaults.limits.maximum_subscriptions:
        yield "a client may have 100,000 subscriptions instead of 10,000 (limits.maximum_subscriptions)"
    if config.protocol.overlap == defaults.protocol.overlap:
        yield "by default, a client gets one copy for each Subscription Identifier (protocol.overlap)"
    if config.queues.enabled and isinstance(config.queues.maximum_age, Default):
        yield "queues keep unread messages for longer than seven days (queues.maximum_age)"
    if config.queues.enabled and config.queues.overflow == "keep_jobs":
        yield "a full queue also refuses publishers for a single persistent consumer (queues.overflow)"


def _store_notes(config: Config) -> Iterator[str]:
    if config.store.on_failure == "refuse":
        yield "a full or failing disk refuses the messages that it should store (store.on_failure)"
    yield f"the first start upgrades the store to format {FORMAT}, which 0.15.0 cannot open; make a backup"

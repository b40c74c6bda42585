"""Applies changed settings and files to a running broker, and says what it could not apply.

A reload has three steps. *Preparing* reads and checks everything in a worker thread, and changes nothing.
*Applying* puts all of it in force in one callback of the event loop. *Finishing* does what has to wait:
binding listeners, restarting bridges, and going through the clients in slices.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Any

from broker.config import Config, differing_settings
from broker.config.schema import with_absolute_paths
from broker.core.absent_members import RemovedMembers
from broker.core.grants import RuleSources
from broker.core.listener_policy import ListenerPolicy
from broker.core.reload import prepare_all
from broker.core.revocation import forget_permissions, recheck_sessions
from broker.core.service import SettingsChange
from broker.core.state import Core
from broker.errors import BrokerError, ConfigError, UnreadableFile
from broker.mqtt.listeners import Listeners
from broker.operations.access_checks import check_access, find_lockouts
from broker.operations.topic_rules import enforce, read_sources, regrant_sessions

log = logging.getLogger("broker")

# The settings that a reload applies. An embedded broker leaves `log.level` to its program.
LIVE_SETTINGS = (
    "listen", "listeners", "auth", "acl", "tls", "proxy", "protocol.anonymous", "protocol.strict_acl",
    "bridges", "forwards", "http.token", "http.read_token", "http.trust_loopback", "log.level",
)  # fmt: skip


@dataclass(frozen=True, slots=True, kw_only=True)
class ReloadResult:
    """What a reload did with the settings. It always reads the files that they name again.

    Attributes:
        applied: The changed settings that are in force now.
        needs_restart: The changed settings that keep their old value until a restart.
        warnings: Anything else that the operator should know.
        notes: The users and rules that the files have gained or lost, and the sessions left behind.
    """

    applied: list[str] = field(default_factory=list)
    needs_restart: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list, compare=False)


def merge_settings(running: Config, wanted: Config, keys: Iterable[str]) -> Config:
    """Return *running* with the values of *wanted* for these settings or sections. Raise ConfigError."""
    changes: dict[str, Any] = {}
    inner_changes: defaultdict[str, dict[str, Any]] = defaultdict(dict)
    for key in keys:
        section, _, name = key.rpartition(".")
        (inner_changes[section] if section else changes)[name] = attrgetter(key)(wanted)
    for section, values in inner_changes.items():
        changes[section] = replace(getattr(running, section), **values)
    return replace(running, **changes)


class Reloader:
    """Reloads one Core. The caller holds a lock, so that a slow reload cannot undo a later one."""

    def __init__(self, core: Core, add_services: Callable[[Config], None]) -> None:
        """*add_services* creates the services that new settings need, without any effect so far."""
        self._core = core
        self._add_services = add_services
        self._listeners = next(each for each in core.services if isinstance(each, Listeners))

    async def reload(
        self, running: Config, read_settings: Callable[[], Config], on_applied: Callable[[Config], None]
    ) -> ReloadResult:
        """Reload, and give the merged settings to *on_applied*. After a ConfigError nothing has changed."""
        core = self._core
        result = ReloadResult()
        try:
            wanted = await asyncio.to_thread(read_settings)
        except UnreadableFile as error:  # a daemon that has given up root may have lost access
            result.warnings.append(f"{error}; only the files that the running settings name were reloaded")
            wanted = running
        if wanted.dynamic_security != running.dynamic_security:  # the old rules would go without the new ones
            raise ConfigError("a change of dynamic_security.file needs a restart")
        changed = [key for key in LIVE_SETTINGS if attrgetter(key)(running) != attrgetter(key)(wanted)]
        merged = merge_settings(running, wanted, changed)
        result.applied.extend(differing_settings(running, merged))
        result.needs_restart.extend(differing_settings(merged, wanted))
        result.warnings.extend(_describe_lost_protection(running, merged))
        resolved = merge_settings(core.config, with_absolute_paths(merged), changed)
        await self._listeners.check_addresses(resolved)
        self._add_services(resolved)
        changes = await asyncio.to_thread(self._prepare, resolved)

        core.replace_config(resolved)
        for change in changes:
            change.apply()
            result.applied.extend(key for key in change.applied if key not in result.applied)
        forget_permissions(core)
        on_applied(merged)

        failures = []
        for finish in (change.finish for change in reversed(changes) if change.finish is not None):
            try:
                await finish()
            except (BrokerError, OSError) as error:
                failures.append(str(error))
        await apply_user_changes(core)
        await core.slicer.add(recheck_sessions(core))
        result.warnings.extend([*failures, *find_lockouts(core)])
        _log_result(result)
        return result

    def _prepare(self, config: Config) -> list[SettingsChange]:
        core = self._core
        sources, apply_files = read_sources(core, config)
        changes = [self._prepare_rules(config, sources, apply_files)]
        changes += filter(None, (service.prepare_settings(config) for service in core.services))
        changes.append(SettingsChange(prepare_all((*core.services, *core.hooks.all))))
        check_access(core, config, sources.files)
        return changes

    def _prepare_rules(
        self, config: Config, sources: RuleSources, apply_files: Callable[[], None]
    ) -> SettingsChange:
        core = self._core
        have_files_moved = _rule_layout(config) != _rule_layout(core.config)

        def apply() -> None:
            apply_files()
            enforce(core, sources)

        async def finish() -> None:
            if have_files_moved and core.access.grants is not None:
                await core.slicer.add(regrant_sessions(core))
                forget_permissions(core)

        return SettingsChange(apply, finish)


def _describe_lost_protection(before: Config, after: Config) -> Iterator[str]:
    """Warn about wider access, since the notes on removed users and rules suggest the opposite."""
    earlier = dict(_protections(before))
    anywhere = {text for texts in earlier.values() for text in texts}  # a listener may have moved
    has_moved = not earlier.keys() <= set(after.addresses)
    for address, kept in _protections(after):
        lost = earlier.get(address, anywhere if has_moved else set()) - kept
        yield from (f"{address} no longer {text}" for text in sorted(lost))


def _protections(config: Config) -> Iterator[tuple[str, set[str]]]:
    for (address, auth, tls, _), acl in zip(config.listener_settings, config.listener_acls, strict=True):
        anonymous = ListenerPolicy(config, tls, auth).anonymous
        checks = {
            "has an acl.file, so every topic is open unless a login or a hook restricts it": bool(acl.file),
            "has a login method in [auth]": auth.enabled,
            "requires client certificates": tls.client_certificates == "required",
            "refuses anonymous clients on this machine": anonymous == "never",
            "refuses anonymous clients from other machines": anonymous != "everywhere",
        }
        yield address, {text for text, applies in checks.items() if applies}


def _rule_layout(config: Config) -> object:
    return config.acl, config.addresses, config.listener_acls, config.auth, config.listeners


async def apply_user_changes(core: Core) -> None:
    """Disconnect the clients whose credentials are no longer valid."""
    for service in core.services:
        if isinstance(service, RemovedMembers):
            service.users_changed()
    await core.slicer.add(core.access.end_invalid_logins())


def _log_result(result: ReloadResult) -> None:
    applied = f", and applied {', '.join(result.applied)}" if result.applied else ""
    log.info("reloaded passwords, access rules and certificates%s", applied)
    if result.needs_restart:
        log.warning("these changed settings need a restart: %s", ", ".join(result.needs_restart))
    for text in result.warnings:
        log.warning("%s", text)

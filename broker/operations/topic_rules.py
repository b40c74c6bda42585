"""Puts the ACL files that the settings name in force, at the start and after a reload."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from broker.config import Auth, Config
from broker.core.grants import Grant, Grants, RuleFile, RuleSources
from broker.core.read_permissions import ReadPermissions
from broker.core.reload import prepare_all
from broker.core.revocation import forget_permissions, update_rights
from broker.core.state import Core
from broker.core.will_permissions import restored_client_info
from broker.hook.base import LoginHook
from broker.session.will import set_will_client_info


def read_sources(core: Core, config: Config) -> tuple[RuleSources, Callable[[], None]]:
    """Read the ACL files of *config*. Raise ConfigError.

    A file that is in force keeps its object, and gets its new rules when the returned function is called.
    """
    known = {} if core.access.grants is None else core.access.grants.sources.files
    paths = dict.fromkeys(acl.file for acl in (config.acl, *config.listener_acls))
    files = {path: known.get(path) or _open(path) for path in paths}
    apply = prepare_all(known[path] for path in paths if path in known)
    return RuleSources(files, config.acl.file, may_bring_rules(core, config), has_python_login(core)), apply


def may_bring_rules(core: Core, config: Config) -> bool:
    """Return True if a token, an HTTP service, a database or a LoginHook can give a client its topics."""
    hooks = core.hooks.all
    logins = [config.auth, *(each.auth for each in config.listener_settings)]
    logins += [auth for hook in hooks if isinstance(auth := getattr(hook, "settings", None), Auth)]
    return (
        any(auth.jwt.enabled or auth.http.url or auth.sql.url for auth in logins)
        or (config.cable.enabled and bool(config.cable.token_secret))
        or any(isinstance(hook, LoginHook) for hook in hooks)
    )


def has_python_login(core: Core) -> bool:
    """Return True if a hook may return Permissions. An Authenticator's settings show whether it has rules."""
    return any(
        "on_connect" in hook.provides and type(hook).__module__ != "broker.auth.authenticator"
        for hook in core.hooks.all
    )


def _open(path: str) -> RuleFile | None:
    if not path:
        return None
    from broker.auth.acl.hook import AclFile

    return AclFile(path)


def enforce(core: Core, sources: RuleSources) -> None:
    """Make the broker ask *sources*. One that has never had any rules skips all checks.

    Tentative sources wait for the first login with rules, except in a cluster, where another node may see it.
    """
    if sources.are_tentative and core.access.grants is None and not core.config.cluster.enabled:
        core.access.begin_enforcing = partial(_begin_enforcing, core, sources)
        sources = sources._replace(has_python_login=False)
    _use_sources(core, sources)


def _begin_enforcing(core: Core, sources: RuleSources) -> None:
    if core.access.grants is None:
        _use_sources(core, sources)
        forget_permissions(core)


def _use_sources(core: Core, sources: RuleSources) -> None:
    access = core.access
    is_new = access.grants is None and not sources.are_empty
    if is_new:
        core.hooks.add_topic_rules(Grants(sources, access.has_password))
        access.find_permission_hooks()
    if access.grants is not None:
        access.grants.use(sources)
    for url in list(access.unbound_listeners):
        access.add_unbound_listener(url)
    restricts_reading = core.hooks.user_may_receive.is_handled or core.hooks.may_join_group.is_handled
    if is_new or (restricts_reading and core.router.read_permissions is None):
        core.router.restrict(ReadPermissions(core.hooks, access, core.tree, core.clock))


def regrant_sessions(core: Core) -> Iterator[None]:
    """Give each session the rules that its listener has now. This is a job for the Slicer.

    The listener of an offline session is unknown, so it is treated as after a restart.
    """
    for session in core.sessions:
        client = core.access.find(session.client_id)
        grant = session.optional.grant
        if client is not None and session.connected:
            update_rights(core, session, client.info)
            set_will_client_info(session, None if session.will is None else client.info)
        else:
            if isinstance(grant, Grant) and not (grant.login_rules and grant.login_rules.is_complete):
                session.ensure_optional().grant = None
            if session.will is not None and session.optional.will_client_info is None:
                set_will_client_info(session, restored_client_info(session))
        yield

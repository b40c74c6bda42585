"""Refuses settings whose access rules cannot hold, at the start and before a reload."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from broker.config import Config, ListenerSettings
from broker.core.grants import RuleFile, find_rule_files
from broker.core.listener_policy import ListenerPolicy
from broker.core.state import Core
from broker.errors import ConfigError
from broker.operations.topic_rules import has_python_login, may_bring_rules


def check_access(core: Core, config: Config, files: Mapping[str, RuleFile | None] | None = None) -> None:
    """Raise ConfigError. *files* are the ACL files of *config* by path, if they are not in force yet."""
    if files is None:
        files = {} if core.access.grants is None else core.access.grants.sources.files
    else:
        check_pattern_denials(core, config, [*filter(None, files.values()), *find_rule_files(core.hooks.all)])
    listeners = config.listener_settings or [ListenerSettings("", config.auth, config.tls, config.proxy)]
    mistakes: list[str] = []
    for listener, acl in zip(listeners, config.listener_acls or [config.acl], strict=True):
        own_file = files.get(acl.file)
        rule_files = [*find_rule_files(core.hooks.all), *filter(None, [own_file])]
        mistakes += _find_mistakes(core, config, listener, rule_files)
    if mistakes:
        first, *others = dict.fromkeys(mistakes)
        error = ConfigError(first)
        for text in others:
            error.add_note(text)
        raise error


def check_pattern_denials(core: Core, config: Config, files: Iterable[RuleFile]) -> None:
    """Raise ConfigError if *files*, as they were just read, have a useless denial that locks clients out."""
    in_force = _files_in_force(core)
    for file in files if config.protocol.strict_acl else ():
        file.check_pattern_denials(
            is_in_force=file in in_force, has_login_rules=may_bring_rules(core, config)
        )


def _find_mistakes(
    core: Core, config: Config, listener: ListenerSettings, files: list[RuleFile]
) -> Iterator[str]:
    place = listener.address or "the broker"
    may_get_rights = files or core.access.hooks_decide_topics or has_python_login(core)
    if listener.auth.brings_rights and not may_get_rights and (clients := _describe_rightless(listener)):
        yield (
            f"the logins of {place} bring their own permissions, but {clients} would have none; "
            "set acl.file, and grant their topics there, and also those of any login that brings none"
        )
    if not config.protocol.strict_acl:
        return
    for file in files:
        if text := file.describe_misplaced_pattern():
            yield text
        if _admits_claimed_names(core, config, listener) and (text := file.describe_use_of_names()):
            yield f"{text}, but {_describe_claimed_names(listener)}"


def check_rules_by_name(core: Core, path: str | None) -> None:
    """Raise ConfigError if the ACL file at *path* must not get a rule that depends on the User Name."""
    config = core.config
    for listener, acl in zip(config.listener_settings, config.listener_acls, strict=True):
        if acl.file == path and config.protocol.strict_acl and _admits_claimed_names(core, config, listener):
            raise ConfigError(f"nothing was changed: {_describe_claimed_names(listener)}")


def _describe_claimed_names(listener: ListenerSettings) -> str:
    return (
        f"nothing verifies user names on {listener.address or 'the broker'}, so any client can claim them; "
        'set auth.password_file, add a login, or use certificates with tls.user_name = "common_name"'
    )


def _describe_rightless(listener: ListenerSettings) -> str:
    """Return the first kind of client that the listener admits without permissions, or ""."""
    auth = listener.auth
    kinds = {
        "anonymous clients (auth.anonymous)": auth.anonymous in ("loopback", "everywhere"),
        "the users in auth.password_file": auth.password_file,
        "clients with a certificate or a pre-shared key": listener.encrypted and listener.tls.verifies_names,
        "users who are not superusers": auth.sql.superuser_query and not auth.sql.acl_query,
    }
    return next((text for text, is_admitted in kinds.items() if is_admitted), "")


def _admits_claimed_names(core: Core, config: Config, listener: ListenerSettings) -> bool:
    """Return True if a client from another machine keeps whichever User Name it sends."""
    if core.hooks.has_login or config.verifies_names:  # then a name that nothing verifies is removed
        return False
    policy = ListenerPolicy(config, listener.tls, listener.auth)
    return policy.anonymous == "everywhere" or (listener.encrypted and policy.asks_for_certificates)


def find_lockouts(core: Core) -> list[str]:
    """Describe each user whose logins are refused, because a `deny` line for it would deny nothing."""
    files = _files_in_force(core) if core.config.protocol.strict_acl else []
    return [text for file in files for text in file.describe_lockouts()]


def refuses_everybody(core: Core) -> bool:
    """Return True if an ACL file locks out all of its clients, because of a useless `pattern deny`."""
    return core.config.protocol.strict_acl and any(file.refuses_everybody() for file in _files_in_force(core))


def _files_in_force(core: Core) -> list[RuleFile]:
    configured = () if core.access.grants is None else core.access.grants.sources.files.values()
    return [*filter(None, configured), *find_rule_files(core.hooks.all)]

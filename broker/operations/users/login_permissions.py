"""Warns that a restriction in an ACL file does not bind the logins that bring permissions of their own."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from broker.auth.acl.rules import EVERYONE, Subject
from broker.core.state import Core
from broker.operations.topic_rules import has_python_login
from broker.operations.users.accounts import Accounts, list_briefly


def warn_about_login_permissions(core: Core, listener: str, subjects: Collection[Subject]) -> Iterator[str]:
    """Yield warnings for *subjects* that have got a `deny` rule, or have lost a grant."""
    if not subjects or not (sources := _find_sources(core, listener, subjects)):
        return
    yield (
        f"this restriction does not stop a client that gets the topic from {' or '.join(sources)}, because "
        "a login's own permissions come before the ACL file; take the topic out of those permissions, and "
        "until the client has logged in with the new ones, stop it with `pybroker ctl ban --user NAME`"
    )
    names = {
        client.user_name or client.client_id
        for client in core.access.connected_clients()
        if EVERYONE in subjects or client.user_name in subjects
        if client.info.login is not None and client.info.login.rules is not None
    }
    if names:
        yield f"connected with permissions of their own: {list_briefly(sorted(names))}"


def _find_sources(core: Core, listener: str, subjects: Collection[Subject]) -> list[str]:
    accounts = Accounts(core, listener)
    named = [each for each in subjects if each is not None]
    verifiers = accounts.authenticators() if named else []
    has_cable_tokens = core.config.cable.enabled and core.config.cable.token_secret
    # Neither the callback nor the database is asked about a user of the password file.
    asked = [each.settings for each in verifiers if not each.user_names.issuperset(named)]
    found = {
        "a token": has_cable_tokens or any(each.settings.jwt.enabled for each in verifiers),
        "the HTTP callback": any(each.http.url for each in asked),
        "the database": any(each.sql.url for each in asked),
        "the login function": has_python_login(core),
    }
    return [source for source, is_possible in found.items() if is_possible]

"""Warns that removing a grant from an ACL file does not take it from a login that brings its own."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from broker.auth.acl.rules import EVERYONE, Subject
from broker.core.state import Core
from broker.operations.topic_rules import has_python_login
from broker.operations.users.accounts import Accounts, list_briefly


def warn_about_login_permissions(core: Core, listener: str, subjects: Collection[Subject]) -> Iterator[str]:
    """Yield warnings for *subjects* that have lost a grant."""
    if not subjects or not (sources := _find_sources(core, listener, subjects)):
        return
    yield (
        f"a client can still get the topic from {' or '.join(sources)}; "
        "take it out of those permissions too, or add a deny rule"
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

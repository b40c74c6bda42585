"""Shows the users of dynamic security to operators. Only its own commands change them."""

from __future__ import annotations

from collections.abc import Iterator

from broker.core.state import Core
from broker.dynamic_security.hook import RoleHook
from broker.dynamic_security.model import Model
from broker.operations.users.account_scope import AccountScope
from broker.operations.users.accounts import User


def current_model(core: Core) -> Model:
    return next(hook for hook in core.hooks.all if isinstance(hook, RoleHook)).model


class DynamicScope(AccountScope):
    """Lists the roles and groups of a user in the place of its rules."""

    def user_names(self) -> Iterator[str]:
        return iter(current_model(self._core).clients)

    def find_user(self, user_name: str) -> User | None:
        client = current_model(self._core).clients.get(user_name)
        if client is None:
            return None
        rules = ["disabled"] if client.is_disabled else []
        rules += (f"role {name}" for name, _ in client.roles)
        rules += (f"group {name}" for name, _ in client.groups)
        return User(
            user_name=user_name,
            has_password=client.password_hash is not None,
            rules=rules,
            connections=self._core.access.users.get(user_name, 0),
            is_banned=self._core.access.bans.of_user(user_name) is not None,
        )

"""The copy of a model that the commands of one message change."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from broker.dynamic_security.model import Client, Model, has_link
from broker.runtime.text_files import in_steps


class Draft:
    """Store clients with `put_client`, so that a message searches all clients at most once."""

    def __init__(self, model: Model, addresses: Mapping[str, Sequence[str]]) -> None:
        self.model = model.copy()
        self.addresses = addresses  # of the connections of each user
        self.deleted_users: set[str] = set()  # and not created again
        # The users that have or had each role and group, keyed by the field of `Client` and the name.
        self._linked: defaultdict[tuple[str, str], set[str]] | None = None

    def put_client(self, client: Client) -> None:
        self.model.clients[client.name] = client
        self.deleted_users.discard(client.name)
        self._index(client)

    def linked_clients(self, field: str, name: str) -> list[Client]:
        """Return the clients whose `roles` or `groups` have this name, sorted by user name."""
        clients = self.model.clients
        if self._linked is None:
            self._linked = defaultdict(set)
            for client in in_steps(clients.values()):
                self._index(client)
        found = (clients.get(user_name) for user_name in in_steps(sorted(self._linked[field, name])))
        return [client for client in found if client and has_link(getattr(client, field), name)]

    def _index(self, client: Client) -> None:
        if self._linked is not None:
            for field, links in (("roles", client.roles), ("groups", client.groups)):
                for name, _ in links:
                    self._linked[field, name].add(client.name)

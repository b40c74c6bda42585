"""The life cycle of front ends and other optional parts of a broker."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Literal, NamedTuple

if TYPE_CHECKING:
    from broker.config import Config
    from broker.core.slices import Step
    from broker.transport.websocket import Handler


class Name(NamedTuple):
    """Something that a report mentions, and that the dashboard can open."""

    kind: Literal["client", "user", "queue", "topic", "node"]  # a topic may be a filter
    name: str


class Problem(NamedTuple):
    """Something that an operator should act on."""

    text: str  # a clause without a final stop, such as "the bridge 'cloud' is not connected: ..."
    page: str = ""  # the dashboard's page that shows more, such as "capacity"
    names: tuple[Name, ...] = ()  # those in the text
    is_shared: bool = False  # each node of a cluster finds it by itself, in the state that they share


class SettingsChange(NamedTuple):
    """How a service follows a reload. See `broker.reloading`."""

    apply: Callable[[], None]  # must not raise
    finish: Callable[[], Awaitable[None]] | None = None  # runs once all changes have been applied
    applied: tuple[str, ...] = ()  # settings to report even if only a file that they name has changed


class Service:
    """A part that starts and stops with the broker. `assembly.build_services` lists them."""

    async def load(self) -> None:
        """Read stored state. The sessions have been restored, and the hooks are not initialised yet."""

    async def start(self) -> None:
        """Begin serving. The hooks have been initialised."""

    async def stop(self) -> None:
        """Release everything. Services stop in reverse order, before the hooks and the store.

        After a failed start this is called for every service whose `load` was called.
        """

    def hurry(self) -> None:
        """Make the stop in progress give up the work that has no time limit. Any thread may call this."""

    def prepare_settings(self, config: Config) -> SettingsChange | None:
        """Read and check what a reload to *config* needs, in a worker thread. Raise ConfigError."""
        return None

    def sweep(self, now: float) -> Iterable[Step]:
        """Act on the deadlines that have passed. The result is a job for `Slicer.add_unless_empty`.

        If many can be due, yield after each. Yield a coroutine for work that may wait: it holds up no other.
        """
        return ()

    async def revoke_logins(self, user_name: str) -> None:
        """Delete, on all nodes, whatever would let this user return without logging in."""

    def recheck_subscriptions(self, client_id: str | None) -> None:
        """Ask `on_subscribe` again about one client of this front end, or about all."""

    def gauges(self) -> Mapping[str, int | str]:
        """Return values to publish, keyed by their topic under `$SYS/broker/`."""
        return {}

    def problems(self) -> Iterable[Problem]:
        """Return what is wrong now. An open dashboard asks about once a second."""
        return ()

    async def review(self) -> tuple[list[str], list[str]]:
        """Try out the settings after a reload. Return warnings and notes for its answer."""
        return [], []

    def leftovers(self) -> Iterable[str]:
        """Describe stored data that the present settings no longer use."""
        return ()

    def http_routes(self) -> Mapping[str, Handler]:
        """Return the paths to serve on the ws:// and wss:// listeners."""
        return {}

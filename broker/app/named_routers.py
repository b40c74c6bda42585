"""Run the routers that the setting `routers` names."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from broker.app.application import Router
from broker.core.service import Service
from broker.errors import ConfigError
from broker.hook.loading import load_object


def load_routers(references: Iterable[str], host: Router) -> Router:
    """Import the routers, and return one that includes them all. Raise ConfigError."""
    combined = Router()
    for reference in references:
        router = load_object(reference, "router", Router, host)
        # Of a second broker, only the handlers would run, and its login function would not.
        if not isinstance(router, Router) or hasattr(router, "publish"):
            found = type(router).__name__
            raise ConfigError(f"cannot load router {reference}: expected a Router, got {found}")
        try:
            combined.include(router)
        except ValueError as error:
            raise ConfigError(f"cannot load router {reference}: {error}") from None
    return combined


class NamedRouters(Service):
    """Includes the loaded routers in *host* while that runs."""

    def __init__(self, get_router: Callable[[], Router], host: Router) -> None:
        self._host = host
        self._get_router = get_router
        self._is_included = False

    async def load(self) -> None:
        self._host.include(self._get_router())
        self._is_included = True

    async def stop(self) -> None:
        if self._is_included:
            self._is_included = False
            self._host.exclude(self._get_router())

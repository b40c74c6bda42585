"""Run the routers that the setting `routers` names."""

from __future__ import annotations

from collections.abc import Iterable

from broker.app.application import Router
from broker.core.service import Service
from broker.errors import ConfigError
from broker.hook.loading import load_object


class NamedRouters(Service):
    """Imports the routers at once, and includes them in *host* while that runs. Raises ConfigError."""

    def __init__(self, references: Iterable[str], host: Router) -> None:
        self._host = host
        self._router = Router()
        self._is_included = False
        for reference in references:
            router = load_object(reference, "router", Router, host)
            # Of a second broker, only the handlers would run, and its login function would not.
            if not isinstance(router, Router) or hasattr(router, "publish"):
                found = type(router).__name__
                raise ConfigError(f"cannot load router {reference}: expected a Router, got {found}")
            try:
                self._router.include(router)
            except ValueError as error:
                raise ConfigError(f"cannot load router {reference}: {error}") from None

    async def load(self) -> None:
        self._host.include(self._router)
        self._is_included = True

    async def stop(self) -> None:
        if self._is_included:
            self._is_included = False
            self._host.exclude(self._router)

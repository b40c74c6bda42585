"""The arguments from which a `Broker` builds its parts, again for each start with a store."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from broker.config import Config
from broker.config.schema import with_absolute_paths
from broker.embedding.arguments import make_hooks
from broker.hook.base import HookBase


@dataclass(frozen=True, slots=True)
class Recipe:
    config: Config  # as the program gave it
    resolved_config: Config  # with absolute paths
    hooks: Sequence[HookBase]  # the program's, without those that the settings name
    added_hooks: Sequence[HookBase]  # those that the settings name, or those of a test
    clock: Callable[[], float]
    wall: Callable[[], float]
    read_settings: Callable[[], Config] | None = None  # for a reload; None if they came from no file

    def for_test(
        self, config: Config, hooks: Sequence[HookBase], clock: Callable[[], float], wall: Callable[[], float]
    ) -> Recipe:
        """Return a recipe that keeps only the program's hooks."""
        return Recipe(config, with_absolute_paths(config), self.hooks, make_hooks(hooks, config), clock, wall)


def make_recipe(
    config: Config,
    hooks: HookBase | Sequence[HookBase],
    clock: Callable[[], float],
    wall: Callable[[], float],
) -> Recipe:
    own = [hooks] if isinstance(hooks, HookBase) or not isinstance(hooks, Iterable) else list(hooks)
    return Recipe(config, with_absolute_paths(config), own, make_hooks((), config), clock, wall)

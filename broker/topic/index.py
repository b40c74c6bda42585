"""A mapping from Topic Names to values that can be searched by Topic Filter."""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, Sequence
from typing import Any, Final, Generic, TypeVar

from broker.topic.match import match
from broker.topic.name import has_wildcard

V = TypeVar("V")
D = TypeVar("D")

# A node holds names with the same leading levels. A leaf is a tuple of names. When it grows too large, it
# splits into a dict keyed by the next level, with None for the name that ends there. Memory therefore grows
# with the number of names, not with their depth.
_Node = tuple[str, ...] | dict[str | None, "_Node"]

MAX_LEAF_NAMES: Final = 16
SKIPPED_NAMES_PER_STEP: Final = 16  # a search rules out so many together for the price of matching one
MAX_LOOKED_UP_ENDING: Final = 256  # characters; a longer one would cost more to copy than the names to read


class TopicIndex(Generic[V]):
    """Values by Topic Name. It has no lock, so use it in one event loop. It may change during `slices`."""

    __slots__ = ("_branch", "_root", "_values")

    def __init__(self) -> None:
        self._values: dict[str, V] = {}
        self._root: _Node = ()
        # The prefix (ending in "/") and the branch of the last insertion.
        self._branch: tuple[str, dict[str | None, _Node] | None] = ("", None)

    def __len__(self) -> int:
        return len(self._values)

    def __contains__(self, topic_name: object) -> bool:
        return topic_name in self._values

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def items(self) -> ItemsView[str, V]:
        """Return the items in insertion order. Do not change the index while iterating."""
        return self._values.items()

    def get(self, topic_name: str, default: D | None = None) -> V | D | None:
        return self._values.get(topic_name, default)

    def set(self, topic_name: str, value: V) -> V | None:
        """Store *value* and return the previous one. A new name costs at most one step per level."""
        old = self._values.get(topic_name)
        if old is None and topic_name not in self._values:
            self._add(topic_name)
        self._values[topic_name] = value
        return old

    def pop(self, topic_name: str, default: D | None = None) -> V | D | None:
        """Remove and return a value, or return *default*."""
        if topic_name not in self._values:
            return default
        self._discard(topic_name)
        return self._values.pop(topic_name)

    def slices(self, topic_filter: str, size: int = 256, held: list[int] | None = None) -> Iterator[list[V]]:
        """Yield the values of the matching names in lists, possibly empty, that each cost about *size* steps.

        *topic_filter* must have no share prefix. The index may change between lists. A name that exists
        throughout is yielded once, a removed one is skipped, and an added one may appear. The order is stable
        while nothing changes.

        Between lists, the search refers to no value outside the last list, and to about `sum(held)` nodes.
        """
        left = size
        found: list[V] = []
        for steps, names in self._walk(topic_filter, size, held):
            if steps > left < size:
                yield found
                found = []
                left = size
            found += self.values_of(names)
            left -= steps
        yield found

    def values_of(self, topic_names: Sequence[str]) -> list[V]:
        """Return the values of those names that exist."""
        return [value for value in map(self._values.get, topic_names) if value is not None]

    def _walk(
        self, topic_filter: str, limit: int, held: list[int] | None = None
    ) -> Iterator[tuple[int, Sequence[str]]]:
        """Yield (steps taken, matching names) for up to *limit* names at a time.

        Descending a level counts as one step. Some names may have been removed meanwhile.
        """
        if not has_wildcard(topic_filter):
            yield 1, (topic_filter,)
            return
        levels = topic_filter.split("/")
        ending = "" if levels[-1] == "#" else topic_filter.rpartition("+")[2]  # rules out most names cheaply
        # At the filter's last wildcard, each child of a branch can have only one matching name.
        has_short_ending = levels[-1] != "#" and len(ending) <= MAX_LOOKED_UP_ENDING
        lookup_depth = len(levels) - 1 - ending.count("/") if has_short_ending else -1
        # Each entry holds a snapshot of unvisited children and their depth.
        stack: list[tuple[Iterator[_Node], int]] = [(iter((self._root,)), 0)]
        lengths = [] if held is None else held  # one for each entry of the stack
        lengths.append(2 * limit)  # the first stands for `names` and `part`
        while stack:
            nodes, depth = stack[-1]
            wanted = _filter_level(levels, depth)
            names, branch = _collect_leaves(nodes, limit)
            for at in range(0, len(names), limit):
                part = names[at : at + limit]
                if wanted == "#" and depth > 0:
                    yield len(part), part
                elif ending in "\0".join(part):
                    likely = [name for name in part if name.endswith(ending)]
                    yield len(part), [name for name in likely if match(topic_filter, name)]
                else:
                    yield len(part) // SKIPPED_NAMES_PER_STEP + 1, ()
            if branch is not None and depth == lookup_depth:
                keys = _matching_levels(branch, depth)
                lengths.append(len(keys))
                yield from self._look_up(_prefix(branch, depth), keys, ending, limit)
                lengths.pop()
            elif branch is not None:
                yield 1, ()
                children = _matching_children(branch, depth, wanted)
                stack.append((iter(children), depth + 1))
                lengths.append(len(children))
            elif not names:
                stack.pop()
                lengths.pop()

    def _look_up(
        self, prefix: str, levels: list[str], ending: str, limit: int
    ) -> Iterator[tuple[int, Sequence[str]]]:
        """Like `_walk`, for the names that have one of *levels* between *prefix* and *ending*."""
        between = f"{ending}#{prefix}"  # no name contains a wildcard
        for at in range(0, len(levels), limit):
            part = levels[at : at + limit]
            candidates = f"{prefix}{between.join(part)}{ending}".split("#")
            names = list(filter(self._values.__contains__, candidates))
            yield max(len(names), len(part) // SKIPPED_NAMES_PER_STEP + 1), names

    def _add(self, topic_name: str) -> None:
        parent: dict[str | None, _Node] | None = None
        level: str | None = None
        node = self._root
        size = len(topic_name)
        at = begin = 0  # offsets of the next level and of the current one
        prefix, branch = self._branch
        if branch is not None and topic_name.startswith(prefix):  # new names often share a prefix
            node = branch
            at = len(prefix)
        while isinstance(node, dict):  # `_level` is inlined for speed
            begin = at
            end = topic_name.find("/", at)
            if end < 0:
                end = size
            parent = node
            level = topic_name[at:end] if at <= size else None
            node = node.get(level, ())
            at = end + 1
        node = (*node, topic_name)
        grown: _Node = node if len(node) <= MAX_LEAF_NAMES else _split_leaf(node, at)
        if parent is None:
            self._root = grown
        else:
            parent[level] = grown
            if parent is not branch and begin <= size:
                self._branch = topic_name[:begin], parent

    def _discard(self, topic_name: str) -> None:
        path: list[tuple[dict[str | None, _Node], str | None]] = []
        node = self._root
        at = 0
        while isinstance(node, dict):
            level, at = _level(topic_name, at)
            path.append((node, level))
            node = node[level]
        remaining: _Node = tuple(name for name in node if name != topic_name)
        while path:
            parent, level = path.pop()
            if remaining:
                parent[level] = remaining
                return
            del parent[level]
            remaining = parent
            self._branch = "", None
        self._root = remaining or ()


def _collect_leaves(nodes: Iterator[_Node], limit: int) -> tuple[list[str], dict[str | None, _Node] | None]:
    """Collect about *limit* names from leaves. Stop at the first branch, and return it too."""
    names: list[str] = []
    for node in nodes:
        if not isinstance(node, tuple):
            return names, node
        names += node
        if len(names) >= limit:
            break
    return names, None


def _level(topic_name: str, at: int) -> tuple[str | None, int]:
    """Return the level at offset *at*, or None past the end, and the offset of the next level."""
    if at > len(topic_name):
        return None, at
    end = topic_name.find("/", at)
    if end < 0:
        end = len(topic_name)
    return topic_name[at:end], end + 1


def _split_leaf(names: tuple[str, ...], at: int) -> _Node:
    """Group *names*, which are equal up to offset *at*, by one more level."""
    branch: dict[str | None, _Node] = {}
    for topic_name in names:
        level, _ = _level(topic_name, at)
        branch[level] = (*branch.get(level, ()), topic_name)
    return branch


def _filter_level(levels: list[str], depth: int) -> str | None:
    """Return the filter level that applies at *depth*, or None if matching names end there."""
    if depth < len(levels):
        return levels[depth]
    return "#" if levels[-1] == "#" else None


def _prefix(branch: dict[str | None, _Node], depth: int) -> str:
    """Return the *depth* levels that the names in *branch* share, each with its slash."""
    node: _Node = branch
    while isinstance(node, dict):
        node = next(iter(node.values()), ())
    return "".join([level + "/" for level in node[0].split("/", depth)[:depth]]) if node else ""


def _matching_levels(branch: dict[str | None, _Node], depth: int) -> list[str]:
    """Return the levels in *branch* that `+` matches."""
    levels: list[Any] = list(branch)
    if None in branch:
        levels.remove(None)
    return levels if depth else [level for level in levels if not level.startswith("$")]  # [MQTT-4.7.2-1]


def _matching_children(node: dict[str | None, _Node], depth: int, wanted: str | None) -> list[_Node]:
    """Return the children of *node* that can contain matching names."""
    if wanted not in ("+", "#"):
        return [node[wanted]] if wanted in node else []
    if wanted == "+" or depth == 0:  # the root has no name that ends there
        return [node[level] for level in _matching_levels(node, depth)]
    return list(node.values())

"""The descriptors that an epoll engine owns.

This is not part of the engine, which may be compiled. A compiled object cannot be referred to weakly, as
`keep_from_children` does, and its `__del__` can crash the interpreter at exit.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from broker.runtime.forks import keep_from_children


class EngineDescriptors:
    def __init__(self, epoll: Any, connections: Sequence[Any]) -> None:
        """*connections* is the engine's own list, with None for each unused descriptor."""
        self._epoll = epoll
        self._connections = connections
        keep_from_children(self, EngineDescriptors._all)

    def _sockets(self) -> list[int]:
        return [each.descriptor for each in self._connections if each is not None]

    def _all(self) -> list[int]:
        return self._sockets() + ([] if self._epoll.closed else [self._epoll.fileno()])

    def __del__(self) -> None:
        """Close the remaining sockets if the loop ended before its connections."""
        for descriptor in self._sockets():
            os.close(descriptor)

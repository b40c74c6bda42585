"""Helpers for reading and writing NATS on behalf of the queue interfaces."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from broker.cluster.errors import ClusterError, Fenced
from broker.errors import StoreError, StoreUnavailable


def unavailable(text: str = "this node has lost its connection to NATS") -> StoreUnavailable:
    return StoreUnavailable(StoreError(text))


@contextmanager
def store_errors() -> Iterator[None]:
    """Raise StoreUnavailable for a failure of the cluster, as callers expect of a local store."""
    try:
        yield
    except (Fenced, ClusterError) as error:
        raise unavailable(str(error)) from None

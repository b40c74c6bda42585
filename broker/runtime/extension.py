"""Declares the methods that a cluster replaces.

Queues and cable run on one broker or on a cluster. A class in `cluster/` may override only the abstract
methods of its base class, and those that are marked here. Their docstrings state what both versions must do.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

Method = TypeVar("Method", bound=Callable[..., object])


def replaceable(method: Method) -> Method:
    """Mark a method that a cluster overrides or extends. A change to its contract must be made in both."""
    with suppress(TypeError):  # a compiled method has no attributes, and only the tests read this one
        vars(method)["is_replaceable"] = True
    return method

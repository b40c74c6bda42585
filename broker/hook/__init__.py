"""The hook interface, the dispatch of its events, and the small built-in hooks."""

from broker.runtime.lazy import import_on_access

__getattr__ = import_on_access(__name__)

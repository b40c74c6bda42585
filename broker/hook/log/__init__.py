"""The import paths and names that `broker.message_log` had in versions 0.1.0 and 0.2.0."""

from broker.runtime.lazy import import_on_access

__getattr__ = import_on_access(__name__)

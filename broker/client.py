"""Re-exports Client. The module's `__file__` shows whether the build is compiled (docs/reference/performance.md)."""

from broker.mqtt.client import Client

__all__ = ["Client"]

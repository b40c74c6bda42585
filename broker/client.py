"""Re-exports Client. The module's `__file__` shows whether the build is compiled."""

from broker.mqtt.client import Client

__all__ = ["Client"]

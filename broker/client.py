"""Re-export of Client. This module's `__file__` shows whether the build is compiled (docs/compiled.md)."""

from broker.mqtt.client import Client

__all__ = ["Client"]

"""Temporary re-export until the handlers import from client_state."""

from broker.mqtt.client_state import ConnectOptions, intern_connect_options

__all__ = ["ConnectOptions", "intern_connect_options"]

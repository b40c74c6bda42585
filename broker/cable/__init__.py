"""Action Cable and AnyCable over WebSocket. See docs/messaging/cable.md."""

from broker.cable.controller import Channel, Connection, Controller
from broker.cable.signing import sign_stream_name
from broker.runtime.lazy import import_on_access

__all__ = ["Channel", "Connection", "Controller", "sign_stream_name"]
__getattr__ = import_on_access(__name__)

"""A WebSocket handshake and frames, built without a library."""

from __future__ import annotations

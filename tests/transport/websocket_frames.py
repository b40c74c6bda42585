"""A WebSocket handshake and frames, built by hand."""

from __future__ import annotations

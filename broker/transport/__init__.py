"""Incoming byte streams: TCP, TLS, WebSocket, Unix sockets and memory, and the event loop of the daemon."""

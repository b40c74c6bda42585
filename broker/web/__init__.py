"""WebSocket, HTTP and JSON support for the front ends that do not speak MQTT."""

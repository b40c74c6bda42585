"""Handlers for the MQTT control packets that clients send."""

"""Translate mosquitto's configuration. The module `translate` is the entry point."""

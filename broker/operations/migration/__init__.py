"""Translate mosquitto's configuration. The module `mosquitto` is the entry point."""

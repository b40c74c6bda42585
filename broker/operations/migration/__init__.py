"""Translate mosquitto's configuration. `mosquitto.translate_file` is the entry point."""

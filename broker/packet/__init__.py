"""MQTT packets, their properties and messages, with their encoding. No module here does I/O."""

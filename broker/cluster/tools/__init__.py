"""The operations behind `pybroker cluster`. They connect to NATS with a node's settings, but do not join."""

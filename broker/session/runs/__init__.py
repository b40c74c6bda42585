"""Runs: consecutive QoS 1 messages that a session tracks together, as packets. They change only speed."""

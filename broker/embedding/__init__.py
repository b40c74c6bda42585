"""Serves the program that embeds the broker: its arguments, its messages and its subscriptions."""

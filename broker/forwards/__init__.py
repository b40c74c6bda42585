"""Forwards: handlers, made from the settings, that send messages to a database or a webhook."""

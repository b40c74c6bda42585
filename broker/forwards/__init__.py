"""Forwards: handlers, made from the settings, that send messages to a database, Kafka or a webhook."""

"""Runs a broker as one of several nodes that share their state through NATS JetStream. Start at node.py."""

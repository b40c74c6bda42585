"""Bridges to other brokers. This package is imported only if one is configured.

    publish pipeline -> BridgeBacklog -> Sender -> OutgoingConnection -> remote broker
    publish pipeline <------------- Receiver <---- OutgoingConnection <- remote broker

A `Link` makes one connection after another, each with a new `Sender` and `Receiver`. The `Outbox` outlasts
them: its `Progress` records which messages of the backlog are finished, and its `Retries` decide when a
refused message is sent again or moved to `SetAside`. Its `Pace` finds the rate that the remote broker
accepts, and `order.py` repairs what a retry does to the order of a topic.
"""

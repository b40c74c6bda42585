"""Bridges to other brokers. This package is imported only if one is configured.

    publish pipeline -> Backlog -> Sender -> Connection -> remote broker
    publish pipeline <------- Receiver <---- Connection <- remote broker

A `Link` keeps the backlog, and creates the other three for each connection.
"""

"""Queues and streams in a cluster.

A log is one NATS subject, and every node mirrors its head and a bounded tail. A queue client is one shared
record that holds its lease and its cursors. Both change only by compare-and-set, so no node owns a log,
and a node that has lost a lease cannot move a cursor.
"""

"""MQTT sessions that move between nodes and outlive them.

A session lives in the memory of one node, its *owner*. Its record in NATS holds its state, pending messages
included, as of one position in the message log. Another node rebuilds it from the record and the later part
of the log.
"""

from broker.cluster.sessions.service import ClusterSessions

__all__ = ["ClusterSessions"]

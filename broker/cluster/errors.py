"""The errors of cluster operations."""

from __future__ import annotations

from broker.errors import BrokerError, MqttError, ReasonCode


class ClusterError(BrokerError):
    """NATS or its contents cannot be used. The message names the remedy."""


class WriteConflict(ClusterError):
    """The record that a conditional write expected has been replaced or deleted by another writer.

    The write itself may have been stored in between, so the caller must read again before it repeats it.
    """


class NoAnswer(ClusterError):
    """A request was not answered. It may have been carried out nevertheless."""


class NoResponders(NoAnswer):
    """Nothing subscribes to the subject of a request."""


class Fenced(MqttError):
    """The node is not a member of the cluster now, so it must not act for any client."""

    reason = ReasonCode.SERVER_BUSY

    def __init__(self, text: str = "this node is not connected to its cluster (cluster.servers)") -> None:
        super().__init__(text)

"""The failures that `pybroker ctl dead NAME --reject all` turns into dead letters."""

from __future__ import annotations

from broker.errors import DestinationRefused, Unavailable
from broker.runtime.outages import is_from_dependency


class RejectableOutage(Unavailable):
    """A destination has answered a message with an unknown error. Only an operator may blame the message."""

    def __init__(self, text: str) -> None:
        super().__init__(text, stops_all=False)


def is_rejectable(error: BaseException) -> bool:
    return isinstance(error, DestinationRefused | RejectableOutage) or not is_from_dependency(error)

"""The return types of the kit's calls, which give a value in a synchronous test and a coroutine in a task.

Each class is both, so that editors and type checkers understand either use. None is ever instantiated.
"""

from __future__ import annotations

from abc import ABC
from collections.abc import Coroutine
from typing import Any

from broker.hook.base import ClientInfo
from broker.testing.history import ConnectionEvent, RecordedMessage


class MessageResult(RecordedMessage, Coroutine[Any, Any, RecordedMessage], ABC):
    pass


class ClientResult(ClientInfo, Coroutine[Any, Any, ClientInfo], ABC):
    pass


class EventResult(ConnectionEvent, Coroutine[Any, Any, ConnectionEvent], ABC):
    pass

"""Tell from an exception whether a message or a dependency is at fault.

Libraries share no base classes, so the names of their exceptions decide. PEP 249 fixes those of databases.
"""

from __future__ import annotations

import errno
import re
import socket
import traceback
from enum import Enum

from broker.errors import QuotaExceeded, Unavailable
from broker.queues.handler_reports import printable

DEPENDENCY_NAMES = re.compile(
    "OperationalError|InterfaceError|[Cc]onnect|Unavailable|PoolTimeout|NetworkError|OperatorIntervention"
    "|InsufficientResources|ReadOnlySQLTransaction|ReadOnlySqlTransaction"
)
DEPENDENCY_ERRNOS = (errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTUNREACH, errno.ENOSPC, errno.EROFS)
MESSAGE_NAMES = re.compile("IntegrityError|DataError|DoesNotExist|NoResultFound|ProgramLimitExceeded")
MESSAGE_TYPES = (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, AssertionError)
MAX_CAUSES = 10


class Fault(Enum):
    DEPENDENCY = "dependency"
    MESSAGE = "message"
    UNKNOWN = "unknown"


def find_fault(error: BaseException) -> Fault:
    """Judge *error* together with the exceptions that led to it."""
    if isinstance(error, Unavailable):
        return Fault.DEPENDENCY
    causes = [error]
    for each in causes:
        cause = each.__cause__ or (None if each.__suppress_context__ else each.__context__)
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        causes += [found for found in (cause, *members) if found is not None][: MAX_CAUSES - len(causes)]
    if any(map(_is_from_dependency, causes)):
        return Fault.DEPENDENCY
    return (
        Fault.MESSAGE
        if isinstance(error, MESSAGE_TYPES) or _is_named(error, MESSAGE_NAMES)
        else Fault.UNKNOWN
    )


def _is_from_dependency(error: BaseException) -> bool:
    if (
        isinstance(error, socket.gaierror | QuotaExceeded)
        or getattr(error, "errno", None) in DEPENDENCY_ERRNOS
    ):
        return True
    # Django and SQLAlchemy wrap a driver's error in a wider one.
    return _is_named(error, DEPENDENCY_NAMES) and not _is_named(error.__cause__ or error, MESSAGE_NAMES)


def _is_named(error: BaseException, names: re.Pattern[str]) -> bool:
    return any(names.search(kind.__name__) for kind in type(error).__mro__)


def describe_error(error: BaseException) -> str:
    text = "".join(traceback.format_exception_only(error)).removeprefix("broker.errors.")
    return printable(" ".join(text.split()))

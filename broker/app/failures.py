"""Describe and compare the exceptions of handlers."""

from __future__ import annotations

import os
import traceback

from broker.app.conversion import InvalidValue
from broker.queues.handlers.reports import printable
from broker.runtime.outages import MESSAGE_NAMES, is_from_dependency, is_named

MESSAGE_TYPES = (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, AssertionError)
OWN_FOLDER = os.path.dirname(__file__) + os.sep


def is_unrecognized(error: BaseException) -> bool:
    """Return True if *error* hints neither at bad data nor at a dependency."""
    is_from_data = isinstance(error, MESSAGE_TYPES) or is_named(error, MESSAGE_NAMES)
    return not (is_from_data or is_from_dependency(error))


def identify_error(error: BaseException) -> object:
    """Return what the repeats of an error have in common. Its text may contain the message's values."""
    if isinstance(error, InvalidValue):
        return error.path
    places = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    return type(error), hash(tuple(place for place in places if not place[0].startswith(OWN_FOLDER)))


def describe_error(error: BaseException) -> str:
    if isinstance(error, InvalidValue):
        return printable(f"invalid message: {error}")
    text = "".join(traceback.format_exception_only(error)).removeprefix("broker.errors.")
    return printable(" ".join(text.split()))

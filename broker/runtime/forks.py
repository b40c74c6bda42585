"""Keeps a forked child from holding the broker's resources or receiving its signals.

`multiprocessing` forks without executing a new program, so close-on-exec does not help. The child would keep
ports bound, connections open and the store locked. It would also report its own signals to the parent's event
loop, through the wake-up descriptor that they share.

The parts of the broker register what they own, and the child gives it up before `fork` returns in either
process. Descriptors are pointed at the null device instead of being closed, because objects in the child
still refer to their numbers.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import threading
from collections.abc import Callable, Iterable
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

T = TypeVar("T")

RELEASE_TIMEOUT_MILLISECONDS = 5000  # reached only if another fork handler hangs in the child

_owners: WeakKeyDictionary[Any, Callable[[Any], Iterable[int]]] = WeakKeyDictionary()
_locks: dict[int, os.stat_result] = {}  # by descriptor, which may have been closed or reused since
handled_signals: set[signal.Signals] = set()


class _Fork(threading.local):
    """The fork that this thread is making."""

    signal_mask: Iterable[int] | None = None  # to restore afterwards
    pipe: tuple[int, int] | None = None  # the child writes to it when it has released everything


_fork = _Fork()


def keep_from_children(owner: T, descriptors: Callable[[T], Iterable[int]] | None = None) -> T:
    """Make children release `descriptors(owner)`, by default `owner.fileno()`. Return *owner*."""
    _owners[owner] = descriptors or _fileno
    return owner


def keep_lock_from_children(descriptor: int) -> None:
    """Make children release a locked file for as long as *descriptor* refers to it."""
    _locks[descriptor] = os.fstat(descriptor)


def _fileno(owner: Any) -> Iterable[int]:
    return (owner.fileno(),)


def _before_fork() -> None:
    if handled_signals:  # the child may be terminated before it has run at all
        _fork.signal_mask = signal.pthread_sigmask(signal.SIG_BLOCK, handled_signals)
    if _owners or _locks:
        with contextlib.suppress(OSError):  # out of descriptors
            _fork.pipe = os.pipe()


def _after_fork_in_parent() -> None:
    """Wait for the child, so that a broker that stops right after the fork really frees its resources."""
    _restore_signal_mask()
    pipe, _fork.pipe = _fork.pipe, None
    if pipe is None:
        return
    reading, writing = pipe
    os.close(writing)
    try:
        if hasattr(select, "poll"):  # gevent and eventlet may remove it
            poller = select.poll()
            poller.register(reading, select.POLLIN)
            poller.poll(RELEASE_TIMEOUT_MILLISECONDS)
    finally:
        os.close(reading)


def _after_fork_in_child() -> None:
    pipe, _fork.pipe = _fork.pipe, None
    try:
        _reset_signals()
        _release_descriptors()
    finally:
        if pipe is not None:
            os.write(pipe[1], b"\0")  # closing is not enough: a concurrent fork may share the pipe
            for end in pipe:
                os.close(end)
        _restore_signal_mask()


def _restore_signal_mask() -> None:
    mask, _fork.signal_mask = _fork.signal_mask, None
    if mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reset_signals() -> None:
    if handled_signals:
        signal.set_wakeup_fd(-1)
    while handled_signals:
        restore_default_action(handled_signals.pop())


def restore_default_action(number: signal.Signals) -> None:
    """Give a signal the handler that it has when Python starts."""
    signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)


def _release_descriptors() -> None:
    descriptors = [each for owner, find in _owners.items() for each in find(owner) if each >= 0]
    for descriptor, locked in _locks.items():
        with contextlib.suppress(OSError):
            if os.path.samestat(locked, os.fstat(descriptor)):
                descriptors.append(descriptor)
    _owners.clear()
    _locks.clear()
    if not descriptors:
        return
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in descriptors:
        os.dup2(null, descriptor, inheritable=False)
    os.close(null)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child
    )

"""A pytest plugin that keeps what one test leaves behind from reaching the next test.

- asyncio logs a forgotten task or future when the garbage collector finds it, which could be during any later
  test. So the collector runs at the end of each test.
- A thread that outlives its test fails that test.
- The settings of the process are restored: those of the loggers and of the garbage collector.
"""

import gc
import logging
import threading
import time

import pytest

THREAD_END_SECONDS = 30
LAZY_FIXTURES = {"browser", "shared_session"}  # they serve several tests, and start threads on demand

_shared_threads = set()  # started by fixtures that serve several tests


def discard_garbage():
    """Collect now, and exempt the survivors from later collections, which therefore stay quick."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Pause the collector, because nearly all that the imports create stays alive."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()
        discard_garbage()


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_call():
    """Collect while the test's log is still captured."""
    try:
        return (yield)
    finally:
        gc.collect()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol():
    """Collect again once pytest has released the test's fixtures."""
    try:
        return (yield)
    finally:
        discard_garbage()


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef):
    before = set(threading.enumerate())
    try:
        return (yield)
    finally:
        if fixturedef.scope != "function":
            _shared_threads.update(set(threading.enumerate()) - before)


@pytest.fixture(autouse=True)
def no_leftover_threads(request):
    before = set(threading.enumerate())
    yield
    if not LAZY_FIXTURES.isdisjoint(request.fixturenames):
        return
    # A thread that Python did not start is listed for good, and cannot be joined.
    started = [
        thread
        for thread in set(threading.enumerate()) - before - _shared_threads
        if not isinstance(thread, threading._DummyThread)
    ]
    deadline = time.monotonic() + THREAD_END_SECONDS
    # A thread that another is just starting is listed already, but is not alive yet and cannot be joined.
    while running := sorted(thread.name for thread in threading.enumerate() if thread in started):
        if time.monotonic() > deadline:
            pytest.fail(f"the test left threads running: {', '.join(running)}", pytrace=False)
        time.sleep(0.001)


@pytest.fixture(autouse=True)
def restored_process():
    """Undo the set-up of a command or a framework that ran in this process."""
    loggers = [logging.getLogger(name) for name in ("", "asyncio", "broker", "spark")]
    saved = [(logger, logger.level, logger.propagate, set(logger.handlers)) for logger in loggers]
    thresholds = gc.get_threshold()
    yield
    gc.set_threshold(*thresholds)
    for logger, level, propagate, handlers in saved:
        if logger.level != level:
            logger.setLevel(level)
        logger.propagate = propagate
        for handler in set(logger.handlers) - handlers:
            logger.removeHandler(handler)

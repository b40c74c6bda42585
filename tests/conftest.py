"""Options and fixtures for the whole suite. See docs/development/testing.md."""

import faulthandler
import gc
import logging
import os
import signal
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from broker import Capacity
from tests.support import tools  # noqa: F401  (puts the unpacked servers on the PATH)
from tests.support.effort import FULL_EXAMPLES, QUICK_EXAMPLES

if os.environ.get("PYBROKER_CAPACITY_FAST_LANE") == "false":  # daemons read it themselves
    Capacity.__init__.__kwdefaults__["fast_lane"] = False

# Hypothesis must not judge a test by its speed: the machine may be busy.
UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True)
settings.register_profile("quick", UNTIMED, max_examples=QUICK_EXAMPLES, derandomize=True, database=None)
settings.register_profile("full", UNTIMED, max_examples=FULL_EXAMPLES, derandomize=False)

STDERR = pytest.StashKey[int]()  # a copy that pytest does not capture
EXIT_DELAY_SECONDS = 60  # after a test's timeout


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--full",
        action="store_true",
        help="also run tests marked `full`, every transport, and property tests with more, random examples",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.stash[STDERR] = os.dup(2)
    settings.load_profile("full" if config.getoption("--full") else "quick")
    if not config.getoption("--full"):
        # Hypothesis also draws the constants of all imported modules, so its examples would depend on which
        # tests a process had run before.
        providers.is_local_module_file = lambda path: False


def pytest_unconfigure(config: pytest.Config) -> None:
    faulthandler.cancel_dump_traceback_later()
    os.close(config.stash[STDERR])


def pytest_timeout_set_timer(item: pytest.Item, settings) -> None:
    """Print every thread's stack and exit if even the timeout does not lead to the next test.

    The timeout is a single exception, which an event loop can swallow and a deadlock can outlast.
    """
    seconds = settings.timeout + EXIT_DELAY_SECONDS
    faulthandler.dump_traceback_later(seconds, file=item.config.stash[STDERR], exit=True)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect `full` tests unless asked for, and start `long` tests first so that they overlap the rest."""
    if not config.getoption("--full"):
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("full")])
        items[:] = [item for item in items if not item.get_closest_marker("full")]
    items.sort(key=lambda item: item.get_closest_marker("long") is None)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log):
    from tests.support.scheduler import GroupScheduling

    return GroupScheduling(config, log) if config.getvalue("dist") == "loadgroup" else None


def pytest_collection_finish() -> None:
    """Keep the thousands of collected tests out of every later garbage collection."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="session")
def compiled_once() -> Iterator[None]:
    """Some two thousand programs are started: they keep what they import compiled, whatever this one does.

    Compiling the broker takes longer than all the rest of its start.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
        yield


@pytest.fixture(autouse=True, scope="session")
def interruptible() -> None:
    """A run in the background of a shell may ignore SIGINT; the programs that it starts must not."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True, scope="session")
def data_folder(tmp_path_factory: pytest.TempPathFactory):
    """Where a daemon that was told of no store has its file, in this process and in those it starts."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("STATE_DIRECTORY", str(tmp_path_factory.mktemp("state")))
        yield


@pytest.fixture(autouse=True)
def root_logger() -> Iterator[None]:
    """Undo the logging set-up of a command that ran in this process, which later tests would inherit."""
    root = logging.getLogger()
    level, handlers = root.level, set(root.handlers)
    yield
    root.setLevel(level)
    for handler in set(root.handlers) - handlers:
        if type(handler) is logging.StreamHandler:
            root.removeHandler(handler)


@pytest.fixture
def no_time_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that count tasks or loop iterations: a busy machine adds some by using up time slices."""
    monkeypatch.setattr("broker.mqtt.input.TIME_SLICE_SECONDS", 3600.0)
    monkeypatch.setattr("broker.core.slices.SLICE_SECONDS", 3600.0)

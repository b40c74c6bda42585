"""Options and fixtures for the whole suite. See docs/development/testing.md."""

import faulthandler
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from broker import Capacity
from tests.support import tools  # noqa: F401  (puts the unpacked servers on the PATH)
from tests.support.effort import FULL_EXAMPLES, QUICK_EXAMPLES

pytest_plugins = ["tests.support.leftovers", "tests.support.suites"]

if os.environ.get("PYBROKER_CAPACITY_FAST_LANE") == "false":  # daemons read it themselves
    Capacity.__init__.__kwdefaults__["fast_lane"] = False

# Hypothesis must not judge a test by its speed: the machine may be busy.
UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True)
settings.register_profile("quick", UNTIMED, max_examples=QUICK_EXAMPLES, derandomize=True, database=None)
settings.register_profile("full", UNTIMED, max_examples=FULL_EXAMPLES, derandomize=False)

STDERR = pytest.StashKey[int]()  # a copy that pytest does not capture
EXIT_DELAY_SECONDS = 60  # after a test's timeout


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


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log):
    from tests.support.scheduler import GroupScheduling

    return GroupScheduling(config, log) if config.getvalue("dist") == "loadgroup" else None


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


@pytest.fixture
def used_folders() -> Iterator[list[Path]]:
    """Leave deleted folders behind empty. A later test would otherwise get a path that Spark has cached."""
    folders: list[Path] = []
    yield folders
    for folder in folders:
        folder.mkdir(exist_ok=True)


@pytest.fixture(autouse=True)
def early_tmp_path(request: pytest.FixtureRequest) -> None:
    """Create the folder first, so that it is deleted after the fixtures whose servers have files in it."""
    if "tmp_path" in request.fixturenames:
        request.getfixturevalue("used_folders").append(request.getfixturevalue("tmp_path"))


@pytest.fixture
def no_time_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that count tasks or loop iterations: a busy machine adds some by using up time slices."""
    monkeypatch.setattr("broker.mqtt.input.TIME_SLICE_SECONDS", 3600.0)
    monkeypatch.setattr("broker.core.slices.SLICE_SECONDS", 3600.0)

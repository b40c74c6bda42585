from contextlib import ExitStack

import pytest

from broker.config import load
from tests.conformance.server import LoopThread
from tests.operations.admin.support import Site


@pytest.fixture
def start():
    """Return a function that starts a broker with an HTTP listener and the given `--set` values."""
    with ExitStack() as stack:
        thread = LoopThread()
        stack.callback(thread.stop)

        def start(*sets, hooks=()):
            config = load(None, {}, ["listen=memory:,tcp://127.0.0.1:0", "http.listen=0", *sets])
            site = Site(thread, config, hooks)
            stack.callback(site.close)
            return site

        yield start


@pytest.fixture
def site(start):
    return start()

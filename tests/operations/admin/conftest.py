from contextlib import ExitStack

import pytest

from broker.config import load
from tests.conformance.server import LoopThread
from tests.operations.admin.support import TOKEN, Site


@pytest.fixture
def start(monkeypatch):
    """Return a function that starts a broker with an HTTP listener and the given `--set` values."""
    with ExitStack() as stack:
        thread = LoopThread()
        stack.callback(thread.stop)

        def start(*sets, hooks=()):
            has_login = any(each.startswith("auth.") for each in sets)
            if has_login or any("on_connect" in each.provides for each in hooks):
                sets = (f"http.token={TOKEN}", *sets)
                monkeypatch.setenv("PYBROKER_HTTP_TOKEN", TOKEN)  # for ctl
            config = load(None, {}, ["listen=memory:,tcp://127.0.0.1:0", "http.listen=0", *sets])
            site = Site(thread, config, hooks)
            stack.callback(site.close)
            return site

        yield start


@pytest.fixture
def site(start):
    return start()

import pytest

from broker import Config
from tests.conformance.server import LoopThread
from tests.support.running import Running


@pytest.fixture
def running():
    """A broker with default settings in another thread."""
    thread = LoopThread()
    broker = Running(thread, Config(listen=("tcp://127.0.0.1:0",)), ())
    try:
        yield broker
        broker.close()
    finally:
        thread.stop()

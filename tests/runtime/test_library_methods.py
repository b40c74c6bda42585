"""A library that lacks a private method which the broker overrides is refused."""

import subprocess
import sys

import pytest

PROGRAM = """
import {module}
from broker import Broker
from broker.config import load

{module}.{method} = None
Broker(load(environ={{}}, sets={settings}), listen="ws://127.0.0.1:0")
"""


@pytest.mark.parametrize(
    ("module", "method", "settings"),
    [
        ("nats.aio.client", "Client._close", ["cluster.engine=nats", "cluster.servers=nats://127.0.0.1"]),
        ("redis.asyncio", "Connection._connect", ["cable.enabled=true", "cable.redis_url=redis://127.0.0.1"]),
    ],
)
def test_missing_method_is_named(module, method, settings):
    program = PROGRAM.format(module=module, method=method, settings=settings)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert f"is not supported, because it lacks {method}" in done.stderr

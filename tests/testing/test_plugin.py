"""The pytest plugin in a user's test run, from the source tree and from an installed wheel."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
GUIDE = "\n\n".join(
    re.findall(r"^```python\n(.*?)^```", (ROOT / "docs/python/pytest.md").read_text(), re.M | re.S)
)
EXAMPLE = (ROOT / "examples/test_with_pytest.py").read_text()

UNRELATED = """
import sys

def test_broker_is_not_imported():
    assert "pytest_pybroker" in sys.modules
    assert "broker" not in sys.modules
"""

FIXTURES = """
import unittest
import aiomqtt, pytest
from paho.mqtt import publish

pytestmark = pytest.mark.mqtt_broker(settings={"limits": {"maximum_qos": 0, "receive_maximum": 7}})
brokers = set()

@pytest.fixture
def mqtt_broker_options():
    return {"timeout": 9, "settings": {"limits.maximum_filters": 3}}

@pytest.mark.mqtt_broker(settings={"limits.maximum_qos": 1})
def test_closest_option_wins(mqtt_broker):
    limits = mqtt_broker.broker.config.limits
    assert (limits.maximum_qos, limits.receive_maximum, limits.maximum_filters) == (1, 7, 3)
    assert mqtt_broker.timeout == 9

def use_and_leave_faults(kit):
    brokers.add(kit)
    assert len(brokers) == 1
    assert kit.messages == []
    publish.single("a", qos=1, hostname=kit.host, port=kit.port)
    kit.refuse_connections()
    kit.withhold_acknowledgements()
    kit.offline()

def test_shared_first(mqtt_broker_session):
    use_and_leave_faults(mqtt_broker_session)

def test_shared_second(mqtt_broker_session):
    use_and_leave_faults(mqtt_broker_session)

@pytest.mark.asyncio
async def test_shared_async(mqtt_broker_session):
    async with aiomqtt.Client(mqtt_broker_session.host, mqtt_broker_session.port) as client:
        await client.publish("b", qos=1)
    assert (await mqtt_broker_session.expect("#")).topic == "b"

class AsyncCase(unittest.IsolatedAsyncioTestCase):
    async def test_async_unittest(self):
        from broker.testing import MqttBroker
        kit = await self.enterAsyncContext(MqttBroker())
        await kit.clock.advance(5)
        assert kit.clock.elapsed == 5
"""

FAILING = """
import pytest

@pytest.mark.asyncio
async def test_forgets(mqtt_broker):
    mqtt_broker.expect("a")

@pytest.mark.asyncio
async def test_forgets_with_shared_broker(mqtt_broker_session):
    assert mqtt_broker_session.expect("a")

def test_expects(mqtt_broker):
    mqtt_broker.expect("a", within=0)

def test_asserts(mqtt_broker):
    mqtt_broker.publish("clue")
    assert False
"""

LATE_OPTIONS = """
import pytest

@pytest.fixture(scope="session")
def mqtt_broker_session_options():
    return {"timeout": 1}

def test_late_options(mqtt_broker_session):
    pass
"""


def run(folder, *command, status=0, **variables):
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST", "PYTHON"))}
    done = subprocess.run(
        command, cwd=folder, env=environ | variables, capture_output=True, text=True, timeout=280
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout


def write(folder, **files):
    """Write test files, and return the number of tests in them."""
    (folder / "pytest.ini").write_text("[pytest]\naddopts = --strict-markers\nfilterwarnings = error\n")
    for name, text in files.items():
        (folder / f"test_{name}.py").write_text(text)
    return sum(text.count("def test_") for text in files.values())


def run_from_source(folder, *arguments, status=0):
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "pytest_pybroker",
        "-p",
        "pytest_asyncio.plugin",
        *arguments,
    ]
    return run(folder, *command, status=status, PYTHONPATH=str(ROOT), PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")


def test_guide_and_example_under_xdist(tmp_path):
    count = write(tmp_path, guide=GUIDE, example=EXAMPLE)
    assert f" {count} passed in" in run_from_source(tmp_path, "-p", "xdist.plugin", "-n", "2")


def test_fixtures_and_failure_reports(tmp_path):
    write(tmp_path, a_unrelated=UNRELATED, failing=FAILING, fixtures=FIXTURES, late=LATE_OPTIONS)
    output = run_from_source(tmp_path, status=1)
    assert " 5 failed, 6 passed in" in output, output
    assert "started mqtt_broker_session with different options" in output
    assert "test_failing.py:6 was never awaited" in output
    assert "test_failing.py:10 was never awaited" in output
    assert "test_failing.py:13: AssertionError" in output
    assert re.search(r"Captured mqtt_broker call.*\n.*\n.*\n  the test published b'' to 'clue'", output)
    assert "_pytest" not in output and "pluggy/" not in output, output


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_installed_wheel(tmp_path):
    source = tmp_path / "source"
    shutil.copytree(
        ROOT, source, ignore=shutil.ignore_patterns(".*", "__pycache__", "tests", "build", "dist")
    )
    run(tmp_path, sys.executable, "-m", "venv", "venv")
    pip = tmp_path / "venv/bin/pip"
    run(tmp_path, pip, "wheel", "--no-deps", source)
    shutil.rmtree(source)
    [wheel] = tmp_path.glob("*.whl")
    packages = ["pytest", "pytest-asyncio", "pytest-xdist", "paho-mqtt", "aiomqtt", "fastapi", "httpx2"]
    run(tmp_path, pip, "install", "--no-compile", "-c", ROOT / "constraints.txt", wheel, *packages)

    installed = tmp_path / "venv/bin/pytest"
    write(tmp_path, unrelated=UNRELATED)
    assert " 1 passed in" in run(tmp_path, installed)
    for files in ({"guide": GUIDE, "example": EXAMPLE}, {"fixtures": FIXTURES}):
        count = write(tmp_path, **files)
        names = [f"test_{name}.py" for name in files]
        for arguments in (names, [*names, "-n", "2", "-p", "pytest_pybroker"]):
            assert f" {count} passed in" in run(
                tmp_path, installed, *arguments, PYBROKER_CONFIG="missing.toml"
            )
    imported_first = "import broker, pytest; raise SystemExit(pytest.main(['test_example.py']))"
    run(tmp_path, tmp_path / "venv/bin/python", "-c", imported_first)


FAILING_HOOK = """
import pytest
from paho.mqtt import publish
from broker import HookBase

class Check(HookBase):
    def on_connected(self, client):
        assert client.client_id == "expected"

@pytest.mark.parametrize("allow", [False, True])
@pytest.mark.mqtt_broker(hooks=Check())
def test_hook(mqtt_broker, allow):
    mqtt_broker.allow_hook_errors = allow
    publish.single("a", qos=1, hostname=mqtt_broker.host, port=mqtt_broker.port)
"""


def test_failing_hook_fails_only_its_test(tmp_path):
    write(tmp_path, hook=FAILING_HOOK)
    output = run_from_source(tmp_path, status=1)
    assert " 1 failed, 1 passed in" in output and "Check.on_connected raised AssertionError" in output, output


def test_error_names_the_module_that_hides_the_package(tmp_path):
    (tmp_path / "broker.py").touch()
    write(tmp_path, hidden="def test_hidden(mqtt_broker): pass")
    assert f"{tmp_path / 'broker.py'} hides pybroker" in run_from_source(tmp_path, status=1)

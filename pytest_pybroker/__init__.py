"""The pytest fixtures of `broker.testing`. See docs/python/pytest.md.

pytest loads this plugin in every run. It is outside the `broker` package so that only runs that use a
fixture import the broker.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from broker.testing import MqttBroker

__tracebackhide__ = True

_running: list[tuple[pytest.Config, str, MqttBroker]] = []  # with the name of each broker's fixture
_session_options: dict[pytest.Config, dict[str, Any]] = {}


@pytest.fixture
def mqtt_broker_options() -> dict[str, Any]:
    """Arguments of MqttBroker for `mqtt_broker`. Override this fixture to pass hooks or settings."""
    return {}


@pytest.fixture(scope="session")
def mqtt_broker_session_options() -> dict[str, Any]:
    """Arguments of MqttBroker for `mqtt_broker_session`. Override this fixture in your top conftest.py."""
    return {}


@pytest.fixture
def mqtt_broker(request: pytest.FixtureRequest, mqtt_broker_options: dict[str, Any]) -> Iterator[MqttBroker]:
    """A new MQTT broker for this test, at `.host` and `.port`. See broker.testing.MqttBroker."""
    options = dict(mqtt_broker_options)
    for node in request.node.listchain():
        for marker in node.own_markers:
            if marker.name == "mqtt_broker":
                _apply_marker(options, marker)
    yield from _serve(request.config, "mqtt_broker", options)


@pytest.fixture(scope="session")
def mqtt_broker_session(
    request: pytest.FixtureRequest, mqtt_broker_session_options: dict[str, Any]
) -> Iterator[MqttBroker]:
    """One MQTT broker for all tests of this process. Its history and faults are reset before each test."""
    _session_options[request.config] = mqtt_broker_session_options
    yield from _serve(request.config, "mqtt_broker_session", mqtt_broker_session_options)
    del _session_options[request.config]


def _apply_marker(options: dict[str, Any], marker: pytest.Mark) -> None:
    if marker.args:
        raise TypeError("the mqtt_broker marker takes only keyword arguments, such as settings={...}")
    for name, value in marker.kwargs.items():
        if isinstance(value, Mapping) and isinstance(options.get(name), Mapping):
            value = dict([*_flatten(options[name]), *_flatten(value)])
        options[name] = value


def _flatten(settings: Mapping[str, object], prefix: str = "") -> Iterator[tuple[str, object]]:
    for key, value in settings.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def _serve(config: pytest.Config, name: str, options: dict[str, Any]) -> Iterator[MqttBroker]:
    _check_package()
    from broker.testing import MqttBroker

    with MqttBroker(**options) as broker:
        _running.append((config, name, broker))
        yield broker
        _running.remove((config, name, broker))


def _check_package() -> None:
    """Name the project's own file if that is what `import broker` finds."""
    module = sys.modules.get("broker")
    spec = None if module else find_spec("broker")
    path = getattr(module, "__file__", None) or (spec and spec.origin)
    if path and not os.path.isfile(os.path.join(os.path.dirname(path), "testing", "driver.py")):
        pytest.fail(
            f"{path} hides pybroker, whose import name is also `broker`. Rename it, or move it into a "
            "package of your project, so that its name becomes something like `myapp.broker`.",
            pytrace=False,
        )


def _brokers(item: pytest.Item) -> dict[str, MqttBroker]:
    return {name: broker for config, name, broker in _running if config is item.config}


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        "mqtt_broker(settings, app, hooks, listen, timeout, real_time, allow_hook_errors, "
        "start_hooks_with_app): configure the mqtt_broker fixture",
    )


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    for broker in _brokers(item).values():
        broker._begin_test()


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> None:
    """Fail a test whose session options would be ignored."""
    used = _session_options.get(pyfuncitem.config)
    if used is not None and pyfuncitem.funcargs.get("mqtt_broker_session_options", used) != used:
        pytest.fail(
            "an earlier test started mqtt_broker_session with different options; "
            "override mqtt_broker_session_options only in your top conftest.py"
        )


@pytest.hookimpl(trylast=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Fail a test that would have passed with a forgotten await or a failed hook."""
    for broker in _brokers(item).values():
        broker._check()


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item) -> None:
    """Do the same for the teardown of its fixtures."""
    pytest_runtest_call(item)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    """Add the broker's history to the report of a failed test, unless the error shows it."""
    if call.excinfo is None or call.when != "call":
        return
    for name, broker in _brokers(item).items():
        broker._forget_hook_errors()  # the history names them, and the teardown need not fail as well
        if name in getattr(item, "fixturenames", ()):
            report = broker._driver.history.report()
            if report.partition("\n")[0] not in call.excinfo.exconly():
                item.add_report_section(call.when, name, report)

"""Every handler that a reader may copy keeps working when a device sends bad data."""

import re
import sys
from types import ModuleType
from unittest.mock import MagicMock

import pytest

from broker import BackgroundBroker, Broker, RemoteBroker, Router
from broker.testing import MqttBroker
from docs.build import find_pages
from tests.project.manual import ROOT, blocks

HANDLER_TOPIC = re.compile(r'@\w+\.on\("([^$"]+)"')
NUMBER = "21.5"
OBJECT = '{"celsius": 21.5, "number": 1, "value": 21.5}'
BAD_PAYLOADS = [OBJECT.replace(NUMBER, "null"), "null", "nan", OBJECT.replace(NUMBER, "NaN"), "", OBJECT[:14]]
# The first holds tests, the second needs its server, and the third takes offsets in a file.
OTHER_TESTS = ("pytest.md", "influxdb_router.py", "files.md")


def find_programs():
    pages = {ROOT / "README.md", *find_pages()}
    programs = [(path, code) for path in sorted(pages) for code in blocks(path, "python")]
    programs += [(path, path.read_text()) for path in sorted((ROOT / "examples").rglob("*.py"))]
    for path, code in programs:
        has_operator = 'on_failure="wait"' in code and "Http(listen=" in code
        if HANDLER_TOPIC.search(code) and path.name not in OTHER_TESTS and not has_operator:
            yield pytest.param(path, code, id=f"{path.parent.name}/{path.stem}")


def load_app(path, code, monkeypatch):
    """Run the program up to its start. Django is replaced, because its settings would outlast the test."""
    django = MagicMock(**{"settings.MQTT_LISTEN": "tcp://127.0.0.1:0"})
    for name in ("django.conf", "django.contrib.auth", "fleet.models") if "django" in code else ():
        monkeypatch.setitem(sys.modules, name, django)
    program = ModuleType("program")
    monkeypatch.setitem(sys.modules, "program", program)
    monkeypatch.syspath_prepend(path.parent)
    exec(code.replace("broker.run()", ""), vars(program))
    if "import devices" in code:
        sys.modules.pop("devices").create_tables()
    kinds = (Broker, BackgroundBroker, RemoteBroker, Router)
    return next(each for each in vars(program).values() if isinstance(each, kinds))


@pytest.mark.parametrize(("path", "code"), list(find_programs()))
def test_good_readings_between_bad_ones_are_handled(path, code, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    app = load_app(path, code, monkeypatch)
    assert caplog.messages == []
    handled = []

    @app.middleware
    def record(call):
        yield
        handled.extend((each.topic, each.text) for each in call.messages)

    with MqttBroker(app=app, allow_hook_errors=True, timeout=30) as mqtt:
        for template in HANDLER_TOPIC.findall(code):
            topic = re.sub(r"\{.*?\}|[+#]", "oven" if "ovens.py" in code else "7", template)
            good = OBJECT if topic.endswith("/reading") else NUMBER
            payloads = [each for bad in BAD_PAYLOADS for each in (good, bad)]
            for payload in payloads + [good] * (21 - len(BAD_PAYLOADS)):
                mqtt.publish(topic, payload, qos=1)
            for _ in range(10):
                mqtt.wait_for_handlers()
                mqtt.clock.advance(30)
            assert handled.count((topic, good)) == 21

"""Follow the first task of each guide for Python programs, from an empty folder."""

import time
from contextlib import ExitStack, suppress

import pytest
from paho.mqtt import MQTTException, publish

from broker.testing import MqttBroker
from tests.project.examples.test_journeys import Reader
from tests.project.manual import ROOT, blocks_under, section


class ProgramReader(Reader):
    """Follows a guide whose program listens on port 1883."""

    def start(self, command, options):
        self.environment["PYTHONUNBUFFERED"] = "1"
        super().start(f"{command} on {self.ports['1883']}", options)  # the port lands in the comment

    def expect_printed(self, text):
        log = self.folder / f"{self.ports['1883']}.log"
        deadline = time.monotonic() + 60
        while text not in log.read_text():
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.05)


@pytest.mark.parametrize(
    ("page", "heading"),
    [
        ("python/embedding.md", "Run the broker in a script"),
        ("python/applications.md", "Handle a message"),
    ],
)
def test_program_prints_what_the_guide_shows(page, heading, tmp_path):
    task, last_output = section(ROOT / "docs" / page, heading).rsplit("```text\n", 1)
    with ExitStack() as cleanup:
        reader = ProgramReader(tmp_path, cleanup)
        reader.follow_part(task)
        reader.expect_printed(last_output.partition("```")[0])


@pytest.mark.parametrize(
    ("page", "heading"),
    [
        ("python/handlers-in-production.md", "Set a bad message aside"),
        ("python/hooks.md", "Check passwords"),
    ],
)
def test_commands_print_what_the_guide_shows(page, heading, tmp_path):
    with ExitStack() as cleanup:
        ProgramReader(tmp_path, cleanup).follow_part(section(ROOT / "docs" / page, heading))


def test_job_waits_for_its_worker(tmp_path):
    page, heading = ROOT / "docs/messaging/queues.md", "Send jobs to workers"
    [code], [commands], [output] = (blocks_under(page, heading, each) for each in ("python", "sh", "text"))
    with ExitStack() as cleanup:
        reader = ProgramReader(tmp_path, cleanup)
        reader.write(f"# worker.py\n{code}")
        start_broker, add_job, start_worker = reader.localize(commands).splitlines()
        reader.run(start_broker.replace("#", "> broker.log 2>&1 #"))  # leaves the usual log to the worker
        reader.run(add_job)
        reader.run(start_worker)
        reader.expect_printed(output)


def test_block_list_refuses_its_addresses_and_admits_no_stranger():
    def log_in(user_name, password):
        auth = user_name and {"username": user_name, "password": password}
        with suppress(MQTTException):
            publish.single("a", qos=1, hostname="127.0.0.1", port=mqtt.port, auth=auth)
            return True
        return False

    [code] = blocks_under(ROOT / "docs/python/hooks.md", "Block an IP address", "python")
    [login] = blocks_under(ROOT / "docs/python/hooks.md", "Check passwords", "python")
    names = {"__name__": "guide"}
    exec(login + code, names)
    with MqttBroker(hooks=[names["BlockList"](), names["Login"]()]) as mqtt:
        assert log_in("ann", "secret")
        for user_name, password in [("ann", "wrong"), ("ann", None), ("bob", None), (None, None)]:
            assert not log_in(user_name, password)
        names["BLOCKED"].add("127.0.0.1")
        assert not log_in("ann", "secret")


def test_hooks_of_the_guide_validate_and_mask_json():
    names = {}
    for heading in ("Refuse a message", "Modify a message's payload, topic or properties"):
        exec("".join(blocks_under(ROOT / "docs/python/hooks.md", heading, "python")), names)
    with MqttBroker(hooks=[names["ValidReadings"](), names["MaskPins"]()]) as mqtt:
        sent = [("readings/a", each) for each in ("junk", '{"celsius": "hot"}', '{"celsius": 1}')]
        sent.append(("doors/a", '{"pin": 1234, "open": true}'))
        publish.multiple([(*each, 1, False) for each in sent], hostname="127.0.0.1", port=mqtt.port)
        assert mqtt.expect("doors/a").json() == {"pin": "***", "open": True}
        assert mqtt.expect("readings/a").json() == {"celsius": 1}


def test_fastapi_tutorial_keeps_the_readings_of_a_device_that_reboots(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    [code] = blocks_under(ROOT / "docs/tutorials/fastapi.md", "Write the service", "python")
    names = {"__name__": "app"}
    exec(code, names)
    with MqttBroker(app=names["broker"], timeout=60) as mqtt:
        for value, number in enumerate([1, 2, 1, 2, 3]):
            mqtt.publish("devices/pump-7/reading", json={"number": number, "value": value})
        mqtt.wait_for_handlers()
    assert names["list_values"]("pump-7") == [0, 1, 2, 3, 4]

"""Run the service and the device of "Commands for devices that sleep" through sleep, reboots and repeats."""

import json
from types import SimpleNamespace

import pytest
from paho.mqtt import publish

from broker.testing import MqttBroker
from tests.project.manual import ROOT, blocks
from tests.support.waiting import wait_until


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    commands, presence, device_code = blocks(ROOT / "docs/tutorials/commands.md", "python")
    service = {"__name__": "service"}
    exec(commands + presence, service)
    clients = []
    ran = []
    with MqttBroker(app=service["broker"], timeout=60) as mqtt:
        device = {"__name__": "device", "print": lambda _, text: ran.append(text)}
        exec(device_code.replace("1883", str(mqtt.port)), device)

        def wake_up():
            clients.append(device["wake_up"]())
            return clients[-1]

        yield SimpleNamespace(**service, mqtt=mqtt, device=device, ran=ran, wake_up=wake_up)
        for client in clients:
            fall_asleep(client)


def fall_asleep(client):
    client.disconnect()
    client.loop_stop()


def wait_for_answer(fleet, number):
    wait_until(lambda: fleet.get_state(number)["state"] == "answered")
    return fleet.get_state(number)["answer"]


def answer_as(fleet, name, number, text):
    auth = {"username": name, "password": "secret"}
    topic_name = f"devices/{name}/answer/{number}"
    publish.single(topic_name, text, qos=1, hostname="127.0.0.1", port=fleet.mqtt.port, auth=auth)
    fleet.mqtt.wait_for_handlers()


def test_open_commands_run_in_order_when_the_device_wakes(fleet):
    first = fleet.add_command("pump-7", "first")
    expired = fleet.add_command("pump-7", "expired", seconds=-1)
    cancelled = fleet.add_command("pump-7", "cancelled")
    last = fleet.add_command("pump-7", "last")
    fleet.cancel(cancelled)
    assert fleet.get_state(first) == {"state": "open"}
    fleet.wake_up()
    assert wait_for_answer(fleet, last) == "done"
    assert fleet.ran == ["first", "last"]
    assert fleet.get_state(expired) == fleet.get_state(cancelled) == {"state": "closed"}


@pytest.mark.parametrize("has_run", [False, True])
def test_command_runs_once_although_the_device_reboots_before_its_answer(fleet, has_run):
    on_message = fleet.device["on_message"]
    received = []

    def crash(client, userdata, message):
        if has_run:
            on_message(SimpleNamespace(publish=lambda *_, **__: None), userdata, message)
        received.append(message)

    number = fleet.add_command("pump-7", "flush")
    fleet.device["on_message"] = crash
    client = fleet.wake_up()
    wait_until(lambda: received)
    fall_asleep(client)
    fleet.device["on_message"] = on_message
    fleet.wake_up()
    assert wait_for_answer(fleet, number) == "done"
    assert fleet.ran == ["flush"]
    assert json.loads(fleet.device["FLASH"].read_text()) == [number, "done"]


def test_only_the_first_answer_of_the_right_device_counts(fleet):
    number = fleet.add_command("pump-7", "flush")
    for name, text in [("pump-8", "forged"), ("pump-7", "first"), ("pump-7", "second")]:
        answer_as(fleet, name, number, text)
    assert wait_for_answer(fleet, number) == "first"


def test_user_is_online_while_any_of_its_connections_is(fleet):
    def count_rows(condition):
        return len(fleet.query(f"SELECT 1 FROM link WHERE {condition}"))

    assert fleet.get_presence("pump-7") == {"online": False, "seen_at": None}
    old, new = fleet.wake_up(), fleet.wake_up()
    wait_until(lambda: count_rows("online") == 2)
    fall_asleep(old)
    wait_until(lambda: count_rows("online") == 1)
    assert fleet.get_presence("pump-7")["online"]
    fall_asleep(new)
    wait_until(lambda: not fleet.get_presence("pump-7")["online"])
    assert fleet.get_presence("pump-7")["seen_at"]

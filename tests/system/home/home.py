"""The steps of test_home.py. The end of this process ends every program in its namespace."""

import json
import os
import subprocess
import sys
import urllib.request
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urlencode

import paho.mqtt.client as mqtt

from tests.project.examples.test_journeys import Reader
from tests.project.manual import ROOT
from tests.support.waiting import wait_until

PREFIX = ROOT / "build/home"
URL = "http://127.0.0.1:8123/"
START_SECONDS = 300


def ask(reader, command):
    reader.output = ""
    reader.run(reader.localize(command))
    return reader.output


class HomeAssistant:
    def __init__(self, folder):
        self._folder = folder
        self._headers = {}
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        folder.mkdir()
        (folder / "configuration.yaml").write_text("homeassistant:\n  time_zone: Europe/Berlin\n")

    def start(self):
        self._process = subprocess.Popen([PREFIX / "bin/hass", "-c", self._folder, "--skip-pip"])

    def stop(self):
        self._process.terminate()
        self._process.wait()

    def request(self, path, body=None, encode=json.dumps):
        request = urllib.request.Request(URL + path, body and encode(body).encode(), self._headers)
        with self._opener.open(request, timeout=START_SECONDS) as response:
            return json.load(response)

    def wait_for(self, path, state=None):
        def is_there():
            assert self._process.poll() is None
            with suppress(OSError):
                answer = self.request(path)
                return state is None or answer["state"] == state

        wait_until(is_there, f"{path} is not {state}", START_SECONDS, interval=0.5)

    def add_broker(self, port):
        self.wait_for("api/onboarding")
        owner = {"name": "owner", "username": "owner", "password": "secret", "language": "en"}
        code = self.request("api/onboarding/users", owner | {"client_id": URL})["auth_code"]
        form = {"grant_type": "authorization_code", "code": code, "client_id": URL}
        self._headers["Authorization"] = (
            "Bearer " + self.request("auth/token", form, urlencode)["access_token"]
        )
        self.wait_for("api/config", "RUNNING")
        flow = self.request("api/config/config_entries/flow", {"handler": "mqtt"})["flow_id"]
        settings = {"broker": "127.0.0.1", "port": port, "protocol": "5"}
        settings |= {"username": "homeassistant", "password": "secret"}
        settings["other_settings"] = {"set_client_cert": False, "set_ca_cert": "off", "transport": "tcp"}
        result = self.request(f"api/config/config_entries/flow/{flow}", settings)
        assert result["type"] == "create_entry", result


def check_home_assistant(reader, port):
    home = HomeAssistant(reader.folder / "home-assistant")
    home.start()
    home.add_broker(port)
    home.wait_for("api/states/sensor.garden", "18.5")
    home.stop()
    ask(reader, "mosquitto_pub -u garden -P secret -i garden -r -q 1 -t garden/temperature -m 19.5")
    home.start()
    home.wait_for("api/states/sensor.garden", "19.5")
    assert "homeassistant" in ask(reader, "pybroker ctl devices --state offline")
    assert "homeassistant" not in ask(reader, "pybroker ctl devices --state attention")
    home.stop()


def start_node_red(folder, port):
    """Echo two overlapping filters on one connection, once with MQTT 3.1.1 and once with MQTT 5."""
    nodes = [{"id": "tab", "type": "tab"}]
    credentials = {}
    for version in "45":
        server = f"server-{version}"
        address = {"broker": "127.0.0.1", "port": port, "protocolVersion": version, "clientid": version}
        nodes.append({"id": server, "type": "mqtt-broker", **address})
        credentials[server] = {"user": "node-red", "password": "secret"}
        for name, topic_filter in ((f"all-{version}", "weather/#"), (f"rain-{version}", "weather/rain")):
            node = {"z": "tab", "x": 0, "y": 0, "broker": server, "qos": "1"}
            nodes.append(
                node | {"id": f"in-{name}", "type": "mqtt in", "topic": topic_filter, "wires": [[name]]}
            )
            nodes.append(node | {"id": name, "type": "mqtt out", "topic": f"echo/{name}", "wires": []})
    folder.mkdir()
    settings = {"uiHost": "127.0.0.1", "flowFile": "flows.json", "credentialSecret": False}
    (folder / "settings.js").write_text(f"module.exports = {json.dumps(settings)}")
    (folder / "flows.json").write_text(json.dumps(nodes))
    (folder / "flows_cred.json").write_text(json.dumps(credentials))
    program = PREFIX / "node-red/node_modules/node-red/red.js"
    return subprocess.Popen([PREFIX / "bin/node", program, "-u", folder, "--no-telemetry"])


def check_node_red(reader, port):
    ask(reader, "pybroker ctl user add node-red --readwrite '#'")
    node_red = start_node_red(reader.folder / "node-red", port)
    echoes = defaultdict(list)
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2)
    client.username_pw_set("node-red", "secret")
    client.on_message = lambda _, __, message: echoes[message.topic].append(int(message.payload))
    client.connect("127.0.0.1", port)
    client.subscribe("echo/#", 1)
    client.loop_start()

    def all_nodes_answer():
        client.publish("weather/rain", 0, 1)
        return len(echoes) == 4

    wait_until(all_nodes_answer, lambda: f"only {list(echoes)} answer", START_SECONDS, interval=0.5)
    for number in range(1, 11):
        client.publish("weather/rain", number, 1)
    wait_until(lambda: all(10 in each for each in echoes.values()))
    assert all(list(filter(None, each)) == list(range(1, 11)) for each in echoes.values()), echoes
    node_red.terminate()


def main(folder):
    assert os.getpid() == 1 and not subprocess.check_output(["ip", "route"]), "this needs its own namespaces"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with ExitStack() as cleanup:
        reader = Reader(folder, cleanup)
        reader.follow(ROOT / "docs/tutorials/home-assistant.md")
        port = int(reader.ports["1883"])
        check_node_red(reader, port)
        check_home_assistant(reader, port)


if __name__ == "__main__":
    main(Path(sys.argv[1]))

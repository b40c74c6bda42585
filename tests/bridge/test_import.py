"""`pybroker import-mosquitto` for `connection` blocks."""

import getpass
import subprocess

import pytest

from broker.cli.main import main
from broker.config import load
from tests.bridge.conftest import free_port, full
from tests.support.tools import require_tool
from tests.support.waiting import wait_until

STATE = "$SYS/broker/connection/edge/state"


@pytest.fixture
def convert(tmp_path, capsys):
    def convert(text):
        (tmp_path / "edge.conf").write_text(text)
        assert main(["import-mosquitto", str(tmp_path / "edge.conf")]) == 0
        out, err = capsys.readouterr()
        (tmp_path / "broker.toml").write_text(out)
        return load(tmp_path / "broker.toml", {}), err

    return convert


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("", {"queue_offline": True, "maximum_messages": 0, "clean_start": False}),
        ("cleansession true", {"queue_offline": False, "clean_start": True}),
        ("cleansession true\nlocal_cleansession false", {"queue_offline": True, "clean_start": True}),
        ("local_cleansession true", {"queue_offline": False, "clean_start": False}),
        ("max_queued_messages 10\nmax_queued_bytes 5000", {"maximum_messages": 10, "maximum_bytes": 5000}),
        ("notification_topic s", {"state_topic": "s", "local_state_topic": "s"}),
        ("notifications_local_only 1\nnotification_topic s", {"state_topic": "", "local_state_topic": "s"}),
        ("max_inflight_messages 1", {"in_flight": 1}),
        ("max_inflight_messages 19", {"in_flight": 19}),
        ("max_inflight_messages 20", {"in_flight": 100}),
        ("max_inflight_messages 0", {"in_flight": 100}),
        ("notifications false", {"state_topic": "", "local_state_topic": ""}),
        ("restart_timeout 2 20 60", {"retry_delay": 2, "maximum_retry_delay": 20}),
        ("bridge_tls_use_os_certs true", {"address": "tls://127.0.0.1:1", "ca": ""}),
    ],
)
def test_options(convert, lines, expected):
    config, report = convert(f"connection up\naddress 127.0.0.1:1\ntopic $share/g/a/# in 2\n{lines}\n")
    (bridge,) = config.bridges
    assert {name: getattr(bridge, name) for name in expected} == expected
    assert (bridge.topics[0].filter, bridge.topics[0].qos) == ("$share/g/a/#", 2)
    assert report.count("warning") == report.count("warning: configuration")


def test_several_addresses_get_a_warning(convert):
    _, report = convert("connection up\naddresses 127.0.0.1:1 127.0.0.1:2\ntopic a out\n")
    assert "returns to its first address only when a connection ends" in report


@pytest.mark.parametrize("program", ["pybroker", full("mosquitto")])
@pytest.mark.parametrize(
    ("lines", "qos", "retain", "expected"),
    [
        ("topic a/# out 1\ncleansession true", 1, False, ""),
        full("topic a/# out 0\ntopic a/t out 1", 1, False, "01234"),
        full("topic a/# out 1\nqueue_qos0_messages true", 0, False, "01234"),
        full("topic a/# out 1\nmax_queued_messages 2", 1, False, "01"),
        full("topic a/# out 1", 0, True, "4"),
    ],
)
def test_an_outage_has_the_same_result_on_both_brokers(
    site, convert, tmp_path, program, lines, qos, retain, expected
):
    remote_port, port = site.mosquitto(), free_port()
    remote = site.client(remote_port, "a/#")
    relay = site.relay(remote_port, free_port())
    listener = f"user {getpass.getuser()}\nlistener {port} 127.0.0.1\nallow_anonymous true\n"
    bridge = f"connection up\naddress 127.0.0.1:{relay.port}\nremote_clientid edge\nrestart_timeout 1\n"
    config, _ = convert(f"{listener}{bridge}{lines}\n")
    if program == "pybroker":
        site.serve(config)
    else:
        command = [require_tool("mosquitto"), "-c", tmp_path / "edge.conf"]
        site.stack.callback(site.stack.enter_context(subprocess.Popen(command)).kill)
    remote_state = site.client(remote_port, STATE)
    wait_until(lambda: remote_state.payloads(1) == [b"1"])
    local = site.client(port, STATE)
    wait_until(lambda: local.payloads(1) == [b"1"])
    local.publish("a/ready", "ready", 0)
    assert remote.payloads(1) == [b"ready"]
    site.thread.run(relay.close())
    assert local.payloads(1) == [b"0"]
    for digit in "01234":
        local.publish("a/t", digit, qos, retain)
    local.subscribe("round/trip")
    site.relay(remote_port, relay.port)
    wait_until(lambda: local.payloads(1) == [b"1"])
    arrived = remote.payloads(len(expected))
    local.publish("a/end", "end", 1)
    assert b"".join(arrived + remote.payloads(1)) == f"{expected}end".encode()

"""The manual's Prometheus settings, on a real Prometheus and a broker from `pybroker init`."""

import json
import re
import secrets
import subprocess
from contextlib import closing, suppress
from http.client import HTTPConnection

from broker.cli.main import main
from broker.core.drop_reporter import DROP_REASONS
from tests.operations.admin.prometheus import unpacked_prometheus as unpacked_prometheus
from tests.project.manual import ROOT, blocks
from tests.support.ports import free_port
from tests.support.process import daemon
from tests.support.tools import require_tool
from tests.support.waiting import wait_until

FAST = "global: {scrape_interval: 1s, evaluation_interval: 200ms}\n"
# The reasons of `on_dropped` that the alert MessagesLost leaves out.
NO_LOSS = {
    "the publisher is told, or repeats the message": {"refused", "cut_off"},
    "a rule or a hook has decided": {"will_refused", "not_authorized", "not_routed", "bridge_loop"},
    "the client or the settings ask for it": {"expired", "packet_too_large", "bridge_offline"},
    "QoS 0 promises nothing": {"outbound_full"},
    "the message is set aside": {"bridge_refused"},
}


def test_alert_for_lost_messages_decides_on_every_reason():
    rules = (ROOT / "docs/operations/monitoring.md").read_text()
    alerted = re.search(r'alert: MessagesLost.*\n.*reason=~"([\w|]+)"', rules)[1].split("|")
    left_out = [reason for reasons in NO_LOSS.values() for reason in reasons]
    assert sorted(alerted + left_out) == sorted(DROP_REASONS)


def test_prometheus_scrapes_after_init_and_alerts_when_the_broker_dies(tmp_path):
    program = require_tool("prometheus")
    http_port = free_port()
    own_port = free_port()
    assert main(["init", str(tmp_path), "--port", str(free_port()), "--http", str(http_port)]) == 0
    token = secrets.token_hex(24)
    settings = tmp_path / "broker.toml"
    settings.write_text(settings.read_text().replace("//*:", "//127.0.0.1:") + f'read_token = "{token}"\n')
    scrape, rules = blocks(ROOT / "docs/operations/monitoring.md", "yaml")
    (tmp_path / "pybroker.token").write_text(f"{token}\n")
    (tmp_path / "prometheus.yml").write_text(FAST + scrape.replace("9883", str(http_port)))
    (tmp_path / "pybroker-alerts.yml").write_text(re.sub(r"for: \w+", "for: 0s", rules))

    def query(expression):
        with suppress(OSError, ValueError), closing(HTTPConnection("127.0.0.1", own_port)) as connection:
            connection.request("GET", f"/api/v1/query?query={expression}")
            return json.load(connection.getresponse())["data"]["result"]

    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data"]
    command = [program, *flags, f"--web.listen-address=127.0.0.1:{own_port}"]
    alert = 'ALERTS{alertname="BrokerDown",alertstate="firing"}'
    with daemon("-c", str(settings)) as broker, subprocess.Popen(command, cwd=tmp_path) as prometheus:
        try:
            wait_until(lambda: query("pybroker_problems") and query(alert) == [], timeout=200, interval=0.2)
            broker.process.kill()
            wait_until(lambda: query(alert), interval=0.2)
        finally:
            prometheus.kill()

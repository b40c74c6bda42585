import json
import re
import subprocess
import time

import pytest

from broker import HookBase
from broker.operations.admin.metrics import METRICS
from tests.operations.admin.prometheus import unpacked_prometheus as unpacked_prometheus
from tests.operations.admin.support import TOKEN
from tests.support.tools import require_tool
from tests.support.waiting import wait_until


class OddValues(HookBase):
    def sys_values(self):
        return {'a "b"\\\nü': 1.5, "text": "words", "infinite": "inf", "bridges/cloud/sent": 3}


@pytest.fixture
def site(start, tmp_path):
    files = [f"store.path={tmp_path / 'broker.db'}", f"message_log.path={tmp_path / 'log'}"]
    site = start(*files, f"http.token={TOKEN}", hooks=[OddValues()])
    site.connect("away", "a", "$queue/jobs", offline=True)
    peer = site.connect("sensor")
    site.run(peer.publish("a", b"x", retain=True))
    site.run(site.broker.publish("a", b"x", qos=1, properties={"message_expiry_interval": 0}))
    site.run(peer.publish("$queue/jobs", b"x", qos=1))
    return site


def test_metrics_agree_with_sys_topics(site):
    samples = dict(re.findall(r"(?m)^pybroker_(.+) (\S+)$", site.get("/metrics")))

    async def read(topic):
        return (await anext(site.broker.subscribe(f"$SYS/broker/{topic}"))).payload.decode()

    assert samples.keys() >= {name for topic, (name, _) in METRICS.items() if "crl" not in topic}
    for topic, value in {"publish/messages/received": "2", "retained messages/count": "1"}.items():
        assert samples[METRICS[topic][0]] == site.run(read(topic)) == value
    assert samples['messages_dropped_total{reason="expired"}'] == site.run(read("dropped/expired")) == "1"
    assert samples['messages_dropped_total{reason="memory"}'] == "0"
    assert samples['queue_lag_messages{queue="jobs"}'] == "1"
    assert samples['bridge_messages_sent_total{bridge="cloud"}'] == "3"
    assert samples[r'sys_value{topic="a \"b\"\\\nü"}'] == "1.5"
    assert site.get("status")["values"]["infinite"] == "inf"


def test_delayed_job_is_waiting_and_not_lag(site):
    site.run(site.broker.queues.publish("shop", "jobs", b"later", delay=900))
    site.run(site.broker.queues.publish("shop", "jobs", b"soon", delay=0.01))
    wait_until(lambda: 'queue_lag_messages{queue="jobs"} 2' in site.get("/metrics"))
    wait_until(lambda: 'queue_waiting_messages{queue="jobs"} 1' in site.get("/metrics"))
    assert "@delay" not in site.get("/metrics")


def test_promtool_finds_no_problem(site):
    command = [require_tool("promtool", install="prometheus"), "check", "metrics"]
    done = subprocess.run(command, input=site.get("/metrics").encode(), capture_output=True)
    assert (done.returncode, done.stdout + done.stderr) == (0, b"")


@pytest.mark.full
def test_prometheus_scrapes_the_broker(site, tmp_path):
    job = {
        "job_name": "pybroker",
        "scrape_interval": "2s",
        "authorization": {"credentials": TOKEN},
        "static_configs": [{"targets": [f"127.0.0.1:{site.http_port}"]}],
    }
    (tmp_path / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address=127.0.0.1:0"]
    command = [require_tool("prometheus"), *flags]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as server:
        try:
            line = next(line for line in server.stderr if 'msg="Listening on"' in line)
            url = "http://" + re.search(r"127\.0\.0\.1:\d+", line)[0]
            query = ["promtool", "query", "instant", url, "pybroker_messages_received_total and up == 1"]
            deadline = time.monotonic() + 90
            while b"=>" not in (answer := subprocess.run(query, capture_output=True)).stdout:
                assert time.monotonic() < deadline, answer
                time.sleep(2)
        finally:
            server.kill()
    assert b"=> 2 @" in answer.stdout

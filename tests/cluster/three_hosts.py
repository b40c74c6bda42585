"""Runs the three-host files of docs/operations/cluster.md, with a network namespace for each host.

`isolate` starts this module as the first process of new user, PID and network namespaces. The clients and
the load balancer run there, on a bridge to the hosts.
"""

import json
import os
import re
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import ClassVar

from tests.cluster.harness import KEPT, ROOT, Node
from tests.cluster.traffic import Traffic
from tests.conformance import wire
from tests.project.manual import blocks
from tests.support.nats import VERSIONS, WAIT_SECONDS, NatsServer, Process, find_server, wait_for_replication
from tests.support.tools import require, require_tool
from tests.support.waiting import wait_until

GUIDE = ROOT / "docs" / "operations/cluster.md"
TOKEN = os.urandom(24).hex()
ENVIRONMENT = os.environ | {"PYTHONPATH": str(ROOT), "PATH": f"{os.environ['PATH']}:/usr/sbin"}
PYBROKER = [sys.executable, "-m", "broker"]
NATS_LOGIN = {"user": "pybroker", "pass": "node-secret"}


def isolate(module, folder, version, *arguments) -> int:
    """Run a module of this package in new namespaces, and return its exit status."""
    require_tool("nsenter", install="util-linux")
    require_tool("ip", install="iproute2")
    # The new network has no route to any other, and its processes end with the first.
    command = [require_tool("unshare", install="util-linux"), "--map-root-user", "--net"]
    command += ["--pid", "--kill-child", "--mount-proc"]
    require(subprocess.run([*command, "true"]).returncode == 0, "a kernel that allows user namespaces")
    arguments = [folder, find_server(*VERSIONS[version]), require_tool("haproxy"), *arguments]
    command += [sys.executable, "-m", f"tests.cluster.{module}", *map(str, arguments)]
    return subprocess.run(command, cwd=ROOT).returncode


def guide_file(language, name):
    return next(block for block in blocks(GUIDE, language) if block.startswith(f"# {name}\n"))


def run(*command, **options):
    return subprocess.check_output(command, text=True, env=ENVIRONMENT, **options)


class Endpoint(Node):
    login: ClassVar = {"user_name": "ann", "password": b"secret"}

    def __init__(self, address, cleanup):
        self.addresses = [f"tcp://{address}:1883"]
        self.cluster = SimpleNamespace(cleanup=cleanup)


class HostServer(NatsServer):
    def __init__(self, program, host):
        self.address = (host.address, 4222)
        Process.__init__(self, [*host.prefix, program, "-c", "nats.conf"], host.new_log("nats"))


class Host(Endpoint):
    """Has its own network, and its own /var/lib."""

    def __init__(self, number, folder, program, cleanup):
        self.program = program
        self.name = f"host{number}"
        self.address = f"10.0.0.{number}"
        super().__init__(self.address, cleanup)
        self.folder = folder / self.name
        (self.folder / "lib").mkdir(parents=True)
        for language, name in [("text", "nats.conf"), ("toml", "broker.toml"), ("text", "acl")]:
            text = re.sub(
                r"((?:listen|address).*)10\.0\.0\.1", rf"\g<1>{self.address}", guide_file(language, name)
            )
            text = text.replace("host1", self.name)
            (self.folder / name).write_text(text.replace("PUT YOUR TOKEN HERE", TOKEN))
        script = "mount --bind lib /var/lib && echo mounted && exec sleep infinity"
        command = ["unshare", "--net", "--mount", "sh", "-c", script]
        holder = Process(command, self.folder / "holder.log", cwd=self.folder)
        holder.wait_for_log("mounted")
        pid = str(holder.process.pid)
        self.prefix = ["nsenter", "--target", pid, "--net", "--mount", "--wd"]
        run("ip", "link", "add", "name", self.name, "type", "veth", "peer", "name", "eth0", "netns", pid)
        run("ip", "link", "set", self.name, "master", "switch", "up")
        run(*self.prefix, "ip", "address", "add", f"{self.address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            run(*self.prefix, "ip", "link", "set", device, "up")

    def new_log(self, name):
        return self.folder / f"{name}{len(list(self.folder.glob(f'{name}*.log')))}.log"

    def start_node(self):
        command = [*self.prefix, *PYBROKER, "serve", "-c", "broker.toml"]
        self.node = Process(command, self.new_log("node"), env=ENVIRONMENT)

    def ctl(self, *words):
        return run(*self.prefix, *PYBROKER, "ctl", *words, "-c", "broker.toml")

    def get(self, path, token=TOKEN):
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        request = urllib.request.Request(f"http://{self.address}:9883{path}", headers=headers)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(request, timeout=WAIT_SECONDS) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, ""

    def api(self, path):
        status, body = self.get(f"/api/v1/{path}")
        return json.loads(body) if status == 200 else {}

    def live_nodes(self):
        return {each["name"] for each in self.api("nodes").get("items", ()) if each["state"] == "live"}

    def count_missing_copies(self):
        return float(re.search(r"(?m)^pybroker_cluster_missing_copies (\S+)", self.get("/metrics")[1])[1])

    def lose_power(self):
        """The link goes first, so that no peer is told."""
        run("ip", "link", "set", self.name, "down")
        self.node.kill()
        self.server.kill()


def check_messages_across_nodes(hosts):
    payload = os.urandom(2 << 20)  # above the default max_payload
    readers = [host.connect(f"reader-{host.name}") for host in hosts]
    for reader in readers:
        reader.subscribe("firmware", qos=1)
    publisher = hosts[0].connect("publisher")
    publisher.send(wire.publish("firmware", payload, qos=1, packet_id=1))
    for reader in readers:
        reader.ack(reader.expect("PUBLISH", payload=payload, timeout=WAIT_SECONDS))


def check_monitoring(hosts):
    for host in hosts:
        wait_until(lambda host=host: len(host.live_nodes()) == 3, "three nodes")
        assert host.get("/ready", token="")[0] == 200
        assert host.get("/", token="")[0] == 200
        assert host.get("/metrics", token="")[0] in (401, 403)
        metrics = host.get("/metrics")[1]
        assert re.search(r"(?m)^pybroker_cluster_nodes\S* 3(\.0)?$", metrics), metrics
        assert re.search(r"(?m)^pybroker_cluster_store_full\S* 0(\.0)?$", metrics), metrics
    nodes, clients = hosts[0].ctl("nodes"), hosts[1].ctl("clients")
    assert all(host.name in nodes and f"reader-{host.name}" in clients for host in hosts), nodes + clients
    hosts[2].ctl("reload")


def is_served(endpoint):
    with suppress(OSError, AssertionError):
        endpoint.connect("probe").disconnect()
        return True
    return False


def check_loss_of_a_host(hosts, balancer):
    traffic = Traffic(balancer, balancer)

    def find_subscriber():
        name = hosts[0].api("clients/mixed").get("node")
        return next((host for host in hosts if host.name == name), None)

    lost = wait_until(find_subscriber, "the subscriber's node")
    survivors = [host for host in hosts if host is not lost]
    sleeper = lost.connect("sleeper", **KEPT)
    sleeper.subscribe("orders", qos=1)
    sleeper.disconnect()
    lost.connect("sensor", will=wire.Will("status", b"offline", qos=1, retain=True))
    survivors[0].connect("publisher").publish("orders", b"acknowledged", 1)

    lost.lose_power()
    wait_until(lambda: survivors[0].api("sessions/sleeper").get("node"), "an adoption", 2 * WAIT_SECONDS)
    traffic.flow()
    traffic.verify()
    for client in traffic.clients:
        client.close()
        survivors[0].connect(client.name).disconnect()  # ends its session
    watcher = survivors[1].connect("watcher")
    watcher.subscribe("status")
    watcher.expect("PUBLISH", payload=b"offline", timeout=WAIT_SECONDS)
    sleeper = survivors[0].connect("sleeper", session_present=True, **KEPT)
    sleeper.expect("PUBLISH", payload=b"acknowledged", timeout=WAIT_SECONDS)
    assert all(host.name in survivors[0].ctl("nodes") for host in survivors)
    wait_until(lambda: f"warning: NATS server '{lost.name}'" in survivors[0].ctl("nodes"), "a warning")

    run("ip", "link", "set", lost.name, "up")
    lost.server = HostServer(lost.program, lost)
    lost.start_node()
    lost.node.wait_for_log("try: ")
    wait_until(lambda: len(lost.live_nodes()) == 3, "the host to return")
    wait_until(lambda: not survivors[0].count_missing_copies(), "its server to catch up")
    check_messages_across_nodes(hosts)


def check_full_disk(hosts, balancer):
    """Another program fills a host's disk for a while. Then the operator follows the guide."""
    full, other, _ = hosts

    full.server.stop()
    script = f"mount -t tmpfs -o size=256m disk /var/lib && cp -a {full.folder}/lib/. /var/lib"
    run(*full.prefix, "sh", "-c", script)
    full.server = HostServer(full.program, full)
    traffic = Traffic(balancer, balancer)
    wait_until(lambda: not other.count_missing_copies(), "all copies")
    subprocess.run([*full.prefix, "sh", "-c", "cat /dev/zero > /var/lib/filler"], stderr=subprocess.DEVNULL)
    wait_until(lambda: f"NATS server '{full.name}' has no current" in other.get("/ready")[1], "a warning")
    run(*full.prefix, "rm", "/var/lib/filler")
    traffic.flow()

    full.server.kill()
    full.server = HostServer(full.program, full)
    wait_until(lambda: not other.count_missing_copies(), "the server to catch up")
    other.server.stop()
    traffic.flow()
    traffic.verify()
    assert not any(client.disconnect_codes for client in traffic.clients)


def start_hosts(folder, program, haproxy, cleanup):
    """Return the hosts, and the load balancer in front of them."""
    assert os.getpid() == 1 and not run("ip", "route"), "this needs namespaces of its own"
    run("ip", "link", "add", "name", "switch", "type", "bridge")
    run("ip", "address", "add", "10.0.0.100/24", "dev", "switch")
    for device in ("lo", "switch"):
        run("ip", "link", "set", device, "up")
    hosts = [Host(number, folder, program, cleanup) for number in (1, 2, 3)]
    for host in hosts:
        run(*host.prefix, *PYBROKER, "passwd", "passwords", "ann", input="secret\n")
        host.server = HostServer(program, host)
    wait_for_replication([host.server for host in hosts], **NATS_LOGIN)
    for host in hosts:
        host.start_node()
        cleanup.callback(lambda host=host: print(f"--- {host.name}\n{host.node.log[-4000:]}"))
    for host in hosts:
        host.node.wait_for_log("try: ")
    (folder / "haproxy.cfg").write_text(guide_file("haproxy", "haproxy.cfg"))
    Process([haproxy, "-f", folder / "haproxy.cfg"], folder / "haproxy.log")
    balancer = Endpoint("127.0.0.1", cleanup)
    wait_until(lambda: is_served(balancer), "the load balancer")
    return hosts, balancer


def main(folder, program, haproxy):
    with ExitStack() as cleanup:
        hosts, balancer = start_hosts(folder, program, haproxy, cleanup)
        check_messages_across_nodes(hosts)
        check_monitoring(hosts)
        check_loss_of_a_host(hosts, balancer)
        check_full_disk(hosts, balancer)
        assert not any("Traceback" in host.node.log or "storage limit" in host.node.log for host in hosts)


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])

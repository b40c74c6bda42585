"""A test cluster: its own NATS servers, and nodes that are embedded or run as daemons.

Settings are dictionaries with dotted keys, as for `--set`. Keyword arguments are short for `cluster.*`.
"""

from __future__ import annotations

import json
import os
import random
import re
import sys
import urllib.error
import urllib.request
from contextlib import ExitStack, contextmanager
from itertools import permutations
from pathlib import Path
from typing import ClassVar
from urllib.parse import urlsplit

from broker import Broker, Config
from broker.config.loading import load
from tests.cluster.links import Route
from tests.conformance.client import Raw
from tests.conformance.server import LoopThread
from tests.conformance.transports import Tcp
from tests.support.nats import WAIT_SECONDS, NatsProxy, NatsServer, Process, find_server, wait_for_replication
from tests.support.ports import free_port
from tests.support.process import ROOT
from tests.support.waiting import wait_until

TCP = ("tcp://127.0.0.1:0",)
KEPT = {"clean_start": False, "session_expiry_interval": 3600}
IMPORT_SECONDS = 300  # an unpacked release compiles its modules first, which is slow on a busy machine


class Node:
    cluster: Cluster
    addresses: list[str]
    http_address: str
    login: ClassVar = {}  # the User Name and Password of its clients

    def url(self, scheme="tcp") -> str:
        return next(address for address in self.addresses if address.startswith(f"{scheme}:"))

    def port(self, scheme="tcp") -> int:
        return urlsplit(self.url(scheme)).port

    def client(self, version=5) -> Raw:
        """Return a client that has sent nothing yet."""
        client = Raw(Tcp(self.url(), rng=random.Random(0)), version)
        self.cluster.cleanup.callback(client.close)
        return client

    def connect(self, client_id="client", version=5, **options) -> Raw:
        client = self.client(version)
        client.connect(client_id, **self.login | options)
        return client

    def get(self, path, token="") -> tuple[int, str]:
        """Return the status and body of an HTTP request. The node needs `http.listen`."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        if token:
            opener.addheaders = [("Authorization", f"Bearer {token}")]
        try:
            response = opener.open(self.http_address + path, timeout=WAIT_SECONDS)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.read().decode()


class EmbeddedNode(Node):
    """A `Broker` in the cluster's background event loop."""

    def __init__(self, cluster, config, hooks):
        async def start():
            broker = Broker(config, hooks=hooks)
            await broker.start()
            return broker

        self.cluster = cluster
        self.broker = self.run(start())
        self.addresses = self.broker.addresses
        self.http_address = self.broker.http_address

    def run(self, coroutine):
        return self.cluster.thread.run(coroutine, WAIT_SECONDS)

    def stop(self):
        self.run(self.broker.stop())


class DaemonNode(Node, Process):
    """`pybroker serve` as a process. It starts in the background; using an address waits for it."""

    def __init__(self, cluster, flags, log_path, root=ROOT):
        self.cluster = cluster
        command = [sys.executable, "-m", "broker", "serve", *flags]
        super().__init__(command, log_path, cwd=root, env=os.environ | {"PYTHONPATH": str(root)})

    def wait_ready(self) -> DaemonNode:
        wait_until(lambda: self.log or not self.is_running, "the first output", IMPORT_SECONDS)
        self.wait_for_log("try: ")
        return self

    @property
    def addresses(self):
        return re.findall(r"(?m)^listening on (\S+)", self.wait_ready().log)

    @property
    def http_address(self):
        return self.wait_for_log(r"dashboard at (\S+)/ ")[1]


class Cluster:
    """A context manager that stops everything it started. `settings` apply to every later node.

    With *has_links*, the servers reach each other through proxies, which `stalled_link` needs.
    """

    def __init__(
        self,
        folder: Path,
        servers=1,
        *,
        program=None,
        nats_config="",
        jetstream=True,
        max_store="64GB",
        has_monitoring=False,
        has_links=False,
    ):
        self.folder = folder
        self.servers: list[NatsServer] = []
        self.daemons: list[DaemonNode] = []
        program = program or find_server((2, 10) if servers > 1 else (2, 9))
        self._route_ports = [free_port() for _ in range(servers)]
        self._links = {}  # by the numbers of the connecting and the listening server
        with ExitStack() as cleanup:
            for source, target in permutations(range(servers), 2) if has_links else ():
                self._links[source, target] = Route(self._route_ports[target])
                cleanup.callback(self._links[source, target].close)
            for index in range(servers):
                name = f"nats{index}"
                config = f"server_name: {name}\nlisten: 127.0.0.1:{free_port()}\n{nats_config}"
                if jetstream:
                    config += f"\njetstream {{store_dir: '{folder / name}', max_file_store: {max_store}}}"
                if has_monitoring:
                    config += f"\nhttp: 127.0.0.1:{free_port()}"
                if servers > 1:
                    config += f"\ncluster {json.dumps(self._route_settings(index))}"
                self.servers.append(NatsServer(program, folder, name, config))
                cleanup.callback(self.servers[-1].kill)
            if servers > 1:
                wait_for_replication(self.servers)
            self.thread = LoopThread()
            cleanup.callback(self.thread.stop)
            self.cleanup = cleanup.pop_all()
        self.settings = {
            "cluster.engine": "nats",
            "cluster.servers": ",".join(server.url for server in self.servers),
            "cluster.replicas": servers,
        }

    def _route_settings(self, index) -> dict:
        settings = {
            "name": "mq",
            "listen": f"127.0.0.1:{self._route_ports[index]}",
            "routes": [f"nats://127.0.0.1:{port}" for port in self._route_ports],
            "no_advertise": True,  # or a node would find its way around a proxy
        }
        if self._links:
            settings["routes"] = [link.url for (source, _), link in self._links.items() if source == index]
            settings["advertise"] = f"127.0.0.1:{free_port()}"  # likewise for the other servers
        return settings

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_):
        self.cleanup.close()

    @property
    def server(self) -> NatsServer:
        return self.servers[0]

    def limit_store(self, size: str):
        """Restart the only server with this `max_file_store`."""
        self.server.kill()
        path = self.folder / f"{self.server.name}.conf"
        path.write_text(re.sub(r"max_file_store: \w+", f"max_file_store: {size}", path.read_text()))
        self.server.start()

    def _sets(self, settings, cluster_settings) -> list[str]:
        merged = self.settings | (settings or {})
        merged |= {f"cluster.{key}": value for key, value in cluster_settings.items()}
        return [f"{key}={json.dumps(v) if isinstance(v, bool) else v}" for key, v in merged.items()]

    def config(self, settings=None, *, listen=TCP, **cluster_settings) -> Config:
        """Return the settings of a node, for a test that runs the `Broker` itself."""
        return load(environ={}, sets=self._sets(settings, cluster_settings), listen=listen)

    def node(self, settings=None, *, listen=TCP, hooks=(), **cluster_settings) -> EmbeddedNode:
        node = EmbeddedNode(self, self.config(settings, listen=listen, **cluster_settings), hooks)
        self.cleanup.callback(node.stop)
        return node

    def daemon(
        self, settings=None, *, listen=TCP, flags=(), wait=True, root=ROOT, **cluster_settings
    ) -> DaemonNode:
        sets = [f"--set={item}" for item in self._sets(settings, cluster_settings)]
        node = self.serve(*flags, *sets, *(f"--listen={address}" for address in listen), root=root)
        return node.wait_ready() if wait else node

    def serve(self, *flags, root=ROOT) -> DaemonNode:
        """Start a daemon with only these flags, from the source tree at *root*."""
        node = DaemonNode(self, flags, self.folder / f"node{len(self.daemons)}.log", root)
        self.cleanup.callback(node.kill)
        self.daemons.append(node)
        return node

    def start_daemons(self, count, settings=None, **options) -> list[DaemonNode]:
        nodes = [self.daemon(settings, wait=False, **options) for _ in range(count)]
        return [node.wait_ready() for node in nodes]

    def proxy(self, loss=0.0) -> NatsProxy:
        """Return a proxy to the first server. Give a node `servers=proxy.url`."""
        proxy = NatsProxy(self.server, loss)
        self.cleanup.callback(proxy.close)
        return proxy

    def leader(self, stream="MQ_LOG") -> NatsServer:
        def find():
            running = {server.name: server for server in self.servers if server.is_running}
            info = next(iter(running.values())).api(f"STREAM.INFO.{stream}")
            return running.get(info.get("cluster", {}).get("leader"))

        return wait_until(find, f"a leader of {stream}")

    def place_leader(self, stream, server):
        """Make *server* the leader of a stream. This needs nats-server 2.11."""

        def is_placed():
            if self.leader(stream) is server:
                return True
            server.api(f"STREAM.LEADER.STEPDOWN.{stream}", placement={"preferred": server.name})
            return False

        wait_until(is_placed, f"{server.name} to lead {stream}", interval=0.4)

    @contextmanager
    def stalled_link(self, first, second):
        """Hold back all bytes between the servers with these numbers. Both still reach the third."""
        with ExitStack() as repairs:
            for link in (self._links[first, second], self._links[second, first]):
                link.stall()
                repairs.callback(link.heal)
            yield

    def check_logs(self):
        """Print the daemons' logs for pytest's report, and fail if a node had an unhandled exception."""
        for node in self.daemons:
            print(f"--- {node.log_path}\n{node.log[-3000:]}")
        assert not [node.log_path for node in self.daemons if "Traceback" in node.log]
        assert not self.thread.errors, self.thread.errors

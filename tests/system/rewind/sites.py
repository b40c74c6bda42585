"""A broker whose stored state can be saved, and brought back by each cause of a rewind."""

import json
import shutil
import sqlite3
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

from broker.cli.main import main
from broker.config.loading import load
from tests.cluster import commands
from tests.cluster.harness import Cluster, EmbeddedNode
from tests.support.ports import free_port

FILE_CAUSES = ["backup", "power loss", "salvage"]
CAUSES = [*FILE_CAUSES, "stopped cluster", "running cluster"]


class Site:
    """Keeps its ports, so that clients can reconnect by themselves."""

    def __init__(self, harness, cause):
        self.harness = harness
        self.cause = cause
        self.port = free_port()
        self.cable_port = free_port()
        self.sets = ["cable.enabled=true", "http.listen=127.0.0.1:0"]
        self.configure = lambda config: config
        self.paths = (harness.folder / f"state{number}" for number in count())
        self.node = None

    def start(self):
        listen = (f"tcp://127.0.0.1:{self.port}", f"ws://127.0.0.1:{self.cable_port}")
        config = load(environ={}, sets=self.sets + self.storage_settings(), listen=listen)
        self.node = EmbeddedNode(self.harness, self.configure(config), ())

    def stop(self):
        if self.node is not None:
            self.node.stop()
            self.node = None

    def restart(self):
        self.stop()
        self.start()

    def get(self, path):
        return json.loads(self.node.get(f"/api/v1/{path}")[1])

    def notices(self):
        return [each["text"] for each in self.get("status")["problems"] if "back in time" in each["text"]]

    def rewind(self, saved):
        self.stop()
        self.bring_back(saved)
        self.start()


class SingleSite(Site):
    def __init__(self, harness, cause):
        super().__init__(harness, cause)
        self.store = next(self.paths)

    def storage_settings(self):
        return [f"store.path={self.store}", *["store.fsync=normal"] * (self.cause == "power loss")]

    def save(self):
        self.restart()  # writes the acknowledgements, which are otherwise stored a little later
        saved = next(self.paths)
        if self.cause == "backup":
            assert main(["store", "backup", str(self.store), str(saved)]) == 0
            return saved
        copy_as_crashed(self.store, saved, has_rebooted=self.cause == "power loss")
        if self.cause == "salvage":
            damaged, saved = saved, next(self.paths)
            assert main(["store", "salvage", str(damaged), str(saved)]) == 0
        return saved

    def bring_back(self, saved):
        self.store = shutil.copy(saved, next(self.paths))


class ClusterSite(Site):
    def storage_settings(self):
        return [f"{key}={value}" for key, value in self.harness.settings.items()] + ["cluster.lease=2"]

    def save(self):
        saved = next(self.paths)
        self.stop()
        if self.cause == "running cluster":
            self.start()
        commands.run(self.harness, "backup", saved)
        if self.node is None:
            self.start()
        return saved

    def bring_back(self, saved):
        for stream in ("MQ_LOG", "MQ_SHARED", "MQ_STATE", "MQ_STREAMS"):
            assert self.harness.server.api(f"STREAM.DELETE.{stream}")["success"]
        commands.run(self.harness, "restore", saved)


def copy_as_crashed(store, path, *, has_rebooted):
    """Copy the commits of an open store, as a crash at this moment would leave them."""
    with closing(sqlite3.connect(store)) as source, closing(sqlite3.connect(path)) as copy, copy:
        source.backup(copy)
        if has_rebooted:
            assert copy.execute("UPDATE meta SET value = 'earlier' WHERE key = 'boot'").rowcount


@contextmanager
def open_site(cause):
    is_cluster = "cluster" in cause
    options = {} if is_cluster else {"servers": 0, "program": "unused"}
    with TemporaryDirectory() as folder, Cluster(Path(folder), **options) as harness:
        site = (ClusterSite if is_cluster else SingleSite)(harness, cause)
        harness.cleanup.callback(site.stop)
        site.start()
        yield site
        harness.check_logs()

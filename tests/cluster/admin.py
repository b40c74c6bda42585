"""A node with the admin API and `pybroker ctl`."""

import os
import re
from unittest import mock
from urllib.parse import urlsplit

from broker.cli.main import main
from tests.operations.admin.support import TOKEN, Site


class Admin:
    """The node `a`, with an HTTP listener."""

    request, get, column = Site.request, Site.get, Site.column

    def __init__(self, cluster, settings=None, **options):
        settings = settings or {}
        self.token = TOKEN if any(name.startswith("auth.") for name in settings) else ""
        http = {"http.listen": "127.0.0.1:0"} | ({"http.token": self.token} if self.token else {})
        self.node = cluster.node(http | settings, name="a", **options)
        self.http_port = urlsplit(self.node.http_address).port

    def ctl(self, capsys, *words, status=0):
        with mock.patch.dict(os.environ, {"PYBROKER_HTTP_TOKEN": self.token} if self.token else {}):
            assert main(["ctl", "--url", str(self.http_port), *words]) == status
        return capsys.readouterr()

    def metrics(self):
        found = re.findall(r"(?m)^pybroker_(.+) (\S+)$", self.get("/metrics"))
        return {name: float(value) for name, value in found}

"""A node with the admin API and `pybroker ctl`."""

import re
from urllib.parse import urlsplit

from broker.cli.main import main
from tests.operations.admin.support import Site


class Admin:
    """The node `a`, with an HTTP listener."""

    request, get, column = Site.request, Site.get, Site.column

    def __init__(self, cluster, settings=None, **options):
        self.node = cluster.node({"http.listen": "127.0.0.1:0", **(settings or {})}, name="a", **options)
        self.http_port = urlsplit(self.node.http_address).port

    def ctl(self, capsys, *words, status=0):
        assert main(["ctl", "--url", str(self.http_port), *words]) == status
        return capsys.readouterr()

    def metrics(self):
        found = re.findall(r"(?m)^pybroker_(.+) (\S+)$", self.get("/metrics"))
        return {name: float(value) for name, value in found}

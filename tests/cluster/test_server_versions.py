"""A cluster with replicas starts on nats-server 2.10, but asks for a newer version."""

import pytest

from broker.cli.main import main
from tests.cluster.support import problems
from tests.support.nats import VERSIONS, NatsProxy, find_server
from tests.support.ports import free_port

WARNING = "sometimes fails to replicate after a restart; stop the nodes and upgrade all servers to 2.14.6"


class Greeter(NatsProxy):
    """Replaces the server's greeting."""

    greeting = b""

    async def _read_operation(self, reader):
        return await reader.readline() and self.greeting + b"\r\n"


def check(capsys, servers, replicas=3):
    settings = ["engine=nats", f"servers={servers}", f"replicas={replicas}"]
    assert main(["check", *(f"--set=cluster.{each}" for each in settings)]) == 0
    return capsys.readouterr().out.splitlines()[-1]


def test_check_names_old_and_unreachable_servers(cluster, capsys):
    server = Greeter(cluster.server)
    cluster.cleanup.callback(server.close)
    for greeting, replicas, ending in [
        (b'INFO {"version":"2.10.29"}', 3, f"but nats-server 2.10.29 at {server.url} {WARNING} or later"),
        (b'INFO {"version":"2.10.27"}', 1, "is valid"),
        (b'INFO {"version":"2.11.0"}', 3, "is valid"),
        (b'INFO {"version":"2.16.0-RC.1"} ', 3, "is valid"),
        (b'INFO {"version":"2.9.10"}', 3, "needs at least 2.10.27; install 2.14.6 or later"),
        (b'INFO {"version":"2.9.10"}', "auto", "is valid"),
        (b'INFO {"version":"2.10.29","cluster":"mq"}', "auto", f"{WARNING} or later"),
        (b"SSH-2.0", 3, "the answer is not that of a NATS server"),
    ]:
        server.greeting = greeting
        assert check(capsys, server.url, replicas).endswith(ending)
    absent = f"nats://127.0.0.1:{free_port()}"
    assert f"the version of NATS at {absent} is unknown" in check(capsys, f"{server.url},{absent}")


def test_check_ignores_the_servers_of_a_cluster_that_is_off(capsys):
    settings = ["engine=local", f"servers=nats://127.0.0.1:{free_port()}", "replicas=3"]
    assert main(["check", *(f"--set=cluster.{each}" for each in settings)]) == 0
    assert "the version of NATS" not in capsys.readouterr().out


@pytest.mark.full
def test_only_old_servers_are_named_in_the_log_and_the_problems(make_cluster, capsys):
    for version, is_old in [("2.10", True), ("newest", False)]:
        cluster = make_cluster(3, program=find_server(*VERSIONS[version]))
        node = cluster.daemon({"http.listen": "127.0.0.1:0"})
        node.connect().publish("t", b"is served", 1)
        assert (WARNING in node.log) == is_old
        assert (WARNING in problems(node)) == is_old
        assert check(capsys, cluster.settings["cluster.servers"]).count(WARNING) == 3 * is_old

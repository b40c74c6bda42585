"""A connection to NATS heeds the limits of its login, and leaves nothing behind."""

import asyncio
from contextlib import suppress
from unittest import mock

import pytest

from broker.errors import BrokerError
from tests.cluster.sessions import subscriber
from tests.support.nats import VERSIONS, find_server
from tests.support.ports import free_port
from tests.support.wire import turns


@pytest.mark.parametrize("error", [ConnectionResetError, asyncio.CancelledError])
def test_closing_with_unsent_bytes_leaves_no_task_or_socket(cluster, error):
    node = cluster.node()

    async def close():
        client = node.broker._core.cluster.nats._sockets.traffic
        tasks = [subscription._wait_for_msgs_task for subscription in client._subs.values()]
        writer = client._transport._io_writer
        await client.publish("subject", b"unsent")
        failing = mock.patch.object(client._transport, "drain", side_effect=error)
        with failing, suppress(asyncio.CancelledError):
            await client.close()
        await turns()
        assert tasks and all(task.done() for task in tasks)
        assert writer.is_closing()

    node.run(close())


@pytest.mark.parametrize("version", ["oldest", pytest.param("newest", marks=pytest.mark.full)])
def test_node_announces_the_payload_limit_of_its_account(make_cluster, version):
    account = "MQ {jetstream: enabled, limits: {max_payload: 64KB}, users: [{user: ann, password: x}]}"
    cluster = make_cluster(
        program=find_server(*VERSIONS["newest"]) if version == "newest" else None,
        nats_config=f"max_payload: 8MB\naccounts {{{account}}}",
    )
    node = cluster.node(user="ann", password="x")
    client = subscriber(node)
    publisher = node.connect("publisher")
    assert publisher.connack.properties["maximum_packet_size"] == 60 << 10
    publisher.publish("t", bytes(100_000), 1, reason=0x97)
    publisher.publish("t", bytes(60_000), 1)
    client.expect("PUBLISH", payload=bytes(60_000))


def test_node_joins_through_the_server_that_accepts_its_login(make_cluster, monkeypatch, caplog):
    monkeypatch.setattr("broker.cluster.connection.random.sample", lambda servers, count: servers)
    refusing, accepting = (
        make_cluster(nats_config=f"authorization {{user: ann, password: {each}}}") for each in ("old", "new")
    )
    login = {"user": "ann", "password": "new"}
    accepting.node(**login).stop()  # a new cluster would not start on servers that do not know each other
    node = accepting.node(servers=f"{refusing.server.url},{accepting.server.url}", **login)
    node.connect().publish("t", "x", 1)
    assert f"NATS at {refusing.server.url} refused the credentials" in caplog.text

    with pytest.raises(BrokerError, match=r"^NATS at .* refused the credentials"):
        accepting.node(servers=f"{refusing.server.url},{accepting.server.url}", user="ann", password="wrong")
    with pytest.raises(BrokerError, match=r"cannot join the cluster within 1 s: .* refused the credentials"):
        accepting.node(
            servers=f"{refusing.server.url},nats://127.0.0.1:{free_port()}", join_timeout=1, **login
        )

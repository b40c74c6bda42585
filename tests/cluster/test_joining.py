"""The settings of a node, its connection to NATS, and the records that it keeps there."""

import asyncio
import subprocess
import sys

import pytest
import trustme

from broker import Broker
from broker.cluster import records
from broker.cluster.errors import WriteConflict
from broker.config.loading import load
from broker.errors import BrokerError, ConfigError
from tests.cluster.harness import ROOT
from tests.conformance import wire
from tests.support.nats import WAIT_SECONDS
from tests.support.waiting import wait_until

NATS = ["cluster.engine=nats", "cluster.servers=127.0.0.1"]


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        (["cluster.servers="], "cluster.servers must be set"),
        (["cluster.servers=http://127.0.0.1"], "nats://HOST:PORT"),
        (["cluster.servers=127.0.0.1:port"], "nats://HOST:PORT"),
        (["cluster.servers=nats://ann:secret@127.0.0.1"], "cluster.password"),
        (["store.path=broker.db"], "store.path"),
        (["cluster.replicas=3", "cluster.lease=5"], "at least 15"),
        (["cluster.prefix=a.b"], "cluster.prefix"),
        (["cluster.tls_ca=missing.pem"], "cluster.tls_ca: cannot load"),
        (["cluster.tls_certificate=missing.pem"], "cluster.tls_certificate: certificate .* cannot be read"),
        (["cluster.tls_key=key.pem"], "cluster.tls_certificate"),
        (["cluster.credentials=missing.creds"], "cluster.credentials: cannot read"),
        ([f"cluster.credentials={__file__}"], "must contain a NATS user JWT"),
    ],
)
def test_invalid_settings_are_explained_without_secrets(settings, error):
    with pytest.raises(ConfigError, match=error) as raised:
        Broker(load(environ={}, sets=NATS + settings))
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("listen", "name"),
    [(["memory:"], "db-local"), (["127.0.0.1:0"], "db-local"), (["memory:", "127.0.0.1:83"], "db-local-83")],
)
def test_default_name_is_the_host_and_the_first_port(listen, name, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "db.local")
    assert load(environ={}, sets=NATS, listen=listen).node_name == name


def test_only_the_nats_engine_needs_the_extra():
    program = f"""
import sys
sys.modules["nats"] = None
from broker import Broker, config
Broker()
assert "broker.cluster" not in sys.modules
Broker(config.load(environ={{}}, sets={NATS}))
"""
    result = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True)
    assert "pip install '.[nats]'" in result.stderr


def test_node_logs_in_over_tls(make_cluster, tmp_path):
    authority = trustme.CA()
    ca, pem = tmp_path / "ca.pem", tmp_path / "server.pem"
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    tls = f'tls {{cert_file: "{pem}", key_file: "{pem}"}}'
    cluster = make_cluster(nats_config=tls + "\nauthorization {user: ann, password: right}")
    with pytest.raises(BrokerError, match=r"certificate.*cluster\.tls_ca"):
        cluster.node(user="ann", password="right")
    with pytest.raises(BrokerError, match="refused the credentials"):
        cluster.node(user="ann", password="wrong", tls_ca=ca)
    cluster.node(user="ann", password="right", tls_ca=ca).connect().publish("t", "x", 1, reason=0)


def test_node_logs_in_with_a_client_certificate_that_can_be_renewed(make_cluster, tmp_path):
    authority = trustme.CA()
    ca, pem, certfile, keyfile = (tmp_path / name for name in ("ca", "server", "certificate", "key"))
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    tls = f'tls {{cert_file: "{pem}", key_file: "{pem}", ca_file: "{ca}", verify_and_map: true}}'
    cluster = make_cluster(nats_config=tls + '\nauthorization {users: [{user: "old.test"}]}')
    settings = {"tls_ca": ca, "tls_certificate": certfile, "tls_key": keyfile}

    def issue(issuer, name):
        certificate = issuer.issue_cert(name)
        certificate.cert_chain_pems[0].write_to_path(certfile)
        certificate.private_key_pem.write_to_path(keyfile)

    issue(trustme.CA(), "old.test")
    for refused in (cluster.daemon(wait=False, **each) for each in ({"tls_ca": ca}, settings)):
        refused.wait_for_log(r"needs? a valid client certificate \(cluster.tls_certificate\)")
        refused.kill()
    issue(authority, "new.test")
    with pytest.raises(BrokerError, match="refused the credentials"):
        cluster.node(**settings)
    issue(authority, "old.test")
    client = cluster.node(**settings, lease=120).connect()
    client.publish("t", "x", 1, reason=0)

    cluster.server.stop()
    issue(authority, "new.test")
    path = cluster.server.command[-1]
    path.write_text(path.read_text().replace("old.test", "new.test"))
    cluster.server.start()
    client.send(wire.publish("t", b"x", qos=1, packet_id=2))
    client.expect("PUBACK", reason_code=0, timeout=WAIT_SECONDS)


def test_broker_can_start_again_after_a_failed_join_and_after_a_stop(cluster):
    broker = Broker(cluster.config(join_timeout=3))

    async def round_trip():
        async with broker, broker.subscribe("t") as messages:
            await broker.publish("t", "x", qos=1)
            assert (await anext(messages)).payload == b"x"

    cluster.server.kill()
    with pytest.raises(BrokerError, match=f"cannot reach NATS at {cluster.server.url}"):
        asyncio.run(round_trip())
    cluster.server.start()
    asyncio.run(round_trip())
    asyncio.run(round_trip())


def test_prefixes_separate_clusters(cluster):
    cluster.node(prefix="other").connect().publish("t", "x", 1, retain=True)
    client = cluster.node().connect()
    client.subscribe("t")
    client.expect_nothing()


def test_repeated_conditional_write_is_not_a_conflict(cluster):
    proxy = cluster.proxy()
    node = cluster.node(servers=proxy.url)
    state = node.broker._core.cluster.records

    async def write():
        proxy.stall()
        asyncio.get_running_loop().call_later(1.4, proxy.heal)  # both attempts then reach the server
        sequence = await state.put("test", "name", b"first", 0)
        with pytest.raises(WriteConflict):
            await state.put("test", "name", b"first", 0)
        assert await state.get("test", "name") == ("name", b"first", sequence)

    node.run(write())


def test_deleted_records_leave_nats(cluster, monkeypatch):
    monkeypatch.setattr(records, "TOMBSTONE_SECONDS", 0.1)
    node = cluster.node()
    shared = node.broker._core.cluster.shared
    node.run(shared.put("note", "kept", b"x"))
    node.run(shared.delete("note", "deleted"))

    def subjects():
        info = cluster.server.api("STREAM.INFO.MQ_SHARED", subjects_filter="mq.k.note.*")
        return info.get("state", {}).get("subjects", ())

    wait_until(lambda: len(subjects()) == 1)
    assert list(cluster.node().broker._core.cluster.shared.copy("note")) == ["kept"]

import asyncio
import contextlib
import http.client
import socket
from urllib.parse import quote, urlsplit

import pytest

from broker import HookBase, Message
from broker.outgoing.websocket import ClientSocket
from broker.packet.packets import Disconnect, Puback, Publish
from broker.transport.listen import SocketListener
from tests.operations.admin.support import TOKEN
from tests.support.durable import broken_disk, recovered
from tests.support.paho import connected


def test_clients_and_sessions(site):
    client_id = "hall/7 ü?#%"
    encoded = quote(client_id, safe="")
    peer = site.connect(client_id, "a/+", "b", user_name="Ann", receive_maximum=1)
    site.connect("away", "c", offline=True)
    site.publish_all(["b"] * 3, qos=1)
    client = site.get(f"clients/{encoded}")
    assert client.items() >= {"protocol": "MQTT 5.0", "subscriptions": 2, "in_flight": 1, "queued": 2}.items()
    assert site.get("clients", search="aNN") == {"items": [client], "next": None}
    assert site.column("clients", "client_id", search="bob") == []
    assert site.column("sessions", "client_id", state="offline") == ["away"]
    assert site.column("subscriptions", "filter", limit=1) == ["a/+", "b", "c"]
    assert site.column("subscriptions", "filter", client="away") == ["c"]

    assert site.request("DELETE", f"clients/{encoded}") == (204, "")
    site.run(peer.expect(Publish))
    assert site.run(peer.expect(Disconnect)).reason_code == 0x98
    assert 3500 < site.get(f"sessions/{encoded}")["expires_in"] <= 3600
    assert site.request("DELETE", f"sessions/{encoded}") == (204, "")
    assert site.column("sessions", "client_id") == ["away"]


def test_clients_of_other_protocols_are_listed(start):
    site = start("listen=ws://127.0.0.1:0", "channels.enabled=true")
    client = site.run(ClientSocket.connect(site.url("ws") + "/channels"))
    [listed] = site.get("clients")["items"]
    assert listed["protocol"] == "channels"
    assert site.request("DELETE", f"clients/{quote(listed['client_id'])}")[0] == 204

    async def close():
        client.abort()

    site.run(close())


def test_publish_and_retained(site):
    with connected(site, "paho") as paho:
        paho.subscribe("bin")
        body = {"topic": "bin", "payload": "/wA=", "encoding": "base64", "qos": 2, "retain": True}
        assert site.request("POST", "publish", body) == (200, {"matched": True})
        assert [(each.payload, each.qos) for each in paho.take()] == [(b"\xff\0", 2)]
        paho.publish("text/long", "€" * 200, retain=True)
        paho.nothing_more()
    assert site.column("retained", "payload") == ["/wA=", "€" * 170]
    assert site.column("retained", "truncated", filter="text/+") == [True]
    assert site.get("retained/text/long")["payload"] == "€" * 200
    assert site.request("DELETE", "retained/text%2Flong")[0] == 204
    assert site.column("retained", "encoding") == ["base64"]


def test_retained_messages_of_a_hook(start):
    class Store(HookBase):
        def store_retained(self, message):
            pass

        def get_retained(self, topic_filter):
            return [Message(name, b"x", retain=True) for name in "abc"]

    assert start(hooks=[Store()]).column("retained", "topic", limit=1) == list("abc")


@pytest.mark.parametrize("limit", [1, 7, 29])
def test_paging_returns_each_lasting_entry_once(site, limit):
    topics = [f"t/{number}" for number in range(30)]
    site.publish_all(topics, retain=True)
    first = site.get("retained", limit=limit)
    site.publish_all(["t/0", "t/29"], b"", retain=True)
    site.publish("t/0", b"again", retain=True)
    rest = site.column("retained", "topic", first["next"], limit=limit)
    assert [item["topic"] for item in first["items"]] + rest == topics[:-1]
    assert site.column("retained", "topic", first["next"]) == rest
    assert site.request("GET", f"clients?cursor={first['next']}")[0] == 410
    site.advance(301)
    assert site.request("GET", f"retained?cursor={first['next']}")[0] == 410


def test_queues(site):
    assert site.request("POST", "queue-clients", {"name": "idle", "persistent": True})[1]["persistent"]
    worker = site.connect("worker", "$queue/jobs")
    for _ in range(3):
        assert site.request("POST", "publish", {"topic": "$queue/jobs", "qos": 1})[0] == 200

    async def acknowledge_second():
        packets = [await worker.expect(Publish) for _ in range(3)]
        worker.send(Puback(packets[1].packet_id))
        await worker.expect_nothing()

    site.run(acknowledge_second())
    queue = site.get("queues/jobs")
    assert (queue["indexes"], queue["consumers"], queue["lag"]) == ({"oldest": 1, "newest": 3}, 1, 2)
    assert queue.pop("dead_letters_of") is None
    assert queue in site.get("queues")["items"]
    assert site.get("queue-clients/worker")["subscribed_to"][0]["lag"] == 2
    assert site.column("queue-clients", "name") == ["idle", "worker"]
    assert site.column("active-clients-subs", "name") == ["worker"]
    paths = ["queue-clients/worker", "queue-clients/idle", "queue-clients/idle", "queues/jobs", "queues/jobs"]
    assert [site.request("DELETE", path)[0] for path in paths] == [409, 204, 404, 204, 404]


def test_topics_are_sampled_only_while_watched(site):
    peer = site.connect("sensor")
    site.run(peer.publish("a/1", b"unseen", qos=1))
    assert site.get("topics", filter="a/#")["topics"] == []
    for topic_name, payload in [("a/1", b"old"), ("b", b"other"), ("a/1", b"new")]:
        assert site.run(peer.publish(topic_name, payload, qos=1)) == 0x10  # still no subscriber
    seen = site.get("topics", filter="a/#")
    assert [(each["client_id"], each["payload"]) for each in seen["topics"]] == [("sensor", "new")]
    assert [each["payload"] for each in seen["tail"]] == ["old", "new"]
    assert site.get("topics", filter="a/#", after=seen["sequence"])["tail"] == []

    site.publish_all((f"a/{number}/{'x' * 300}" for number in range(2100)), b"y" * 1000)
    seen = site.get("topics", filter="a/#")
    assert (len(seen["topics"]), len(seen["tail"]), seen["overflowed"]) == (2000, 100, True)
    assert {(each["topic"].count("x"), len(each["payload"])) for each in seen["topics"]} == {(300, 512)}
    site.advance(6)
    assert not site.broker._core.sinks.watch_ordinary_topics
    assert site.get("topics", filter="a/#")["topics"] == []


def test_heavy_traffic_is_sampled_and_still_delivered(site):
    subscriber = site.connect("subscriber", "a", qos=0)
    publisher = site.connect("publisher")
    payloads = [b"%d" % number for number in range(3500)]

    async def transfer():
        publisher.send(*(Publish("a", payload) for payload in payloads))
        return [(await subscriber.expect(Publish)).payload for _ in payloads]

    assert not site.get("topics")["sampled"]
    for sequence in (3000, 6000):
        assert site.run(transfer()) == payloads
        assert site.get("topics").items() >= {"sampled": True, "sequence": sequence}.items()


def test_watching_changes_neither_queues_nor_reserved_topics(site):
    peer = site.connect("sensor")
    for topic_name, reason_code, samples in [("$private/a", 0x90, 0), ("$queue/jobs", 0, 1)]:
        site.get("topics", filter=topic_name)
        assert site.run(peer.publish(topic_name, b"x", qos=1)) == reason_code
        assert len(site.get("topics", filter=topic_name)["tail"]) == samples
    assert site.get("queues/jobs")["messages"] == 1


def test_readiness_follows_the_store(start, tmp_path):
    site = start(f"store.path={tmp_path / 'broker.db'}")
    with broken_disk(site.broker):
        body = {"topic": "a", "payload": "x", "qos": 1, "retain": True}
        assert site.request("POST", "publish", body)[0] == 503
        assert site.request("GET", "/ready") == (503, {"error": "the store cannot be written"})
        assert site.request("HEAD", "/health") == (200, "")
        assert 'pybroker_writable{part="store"} 0\n' in site.get("/metrics")
    site.run(recovered(site.broker))
    assert site.get("/ready") == {"status": "ready"}
    assert "no room" in site.log.lines.pop()


def test_not_ready_until_every_listener_accepts(start, monkeypatch):
    statuses = []
    start_listener = SocketListener.start

    async def probe_and_start(listener):
        if site.broker.http_address is not None and not listener.url.startswith("http"):
            statuses.append(await asyncio.to_thread(status_of, site.broker.http_address))
        await start_listener(listener)

    def status_of(url):
        with contextlib.closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=30)) as connection:
            connection.request("GET", "/ready")
            return connection.getresponse().status

    site = start("listen=tcp://127.0.0.1:0,ws://127.0.0.1:0")
    site.run(site.broker.stop())
    monkeypatch.setattr(SocketListener, "start", probe_and_start)
    site.run(site.broker.start())
    assert [*statuses, status_of(site.broker.http_address)] == [503, 503, 200]


def test_not_ready_while_stopping(start):
    answers = []

    class Probe(HookBase):
        async def on_disconnect(self, client, reason, text):
            for method, path in [("GET", "/ready"), ("POST", "reload")]:
                answers.append(await asyncio.to_thread(site.request, method, path))

    site = start(hooks=[Probe()])
    site.connect("c")
    site.run(site.broker.stop())
    assert answers == [(503, {"error": "the broker is stopping"})] * 2
    assert site.broker.http_address is None


BAD_REQUESTS = [
    ("GET", "nothing", None, 404, "unknown path"),
    ("GET", "/static/../service.py", None, 404, "unknown path"),
    ("PUT", "clients", None, 405, "GET, HEAD"),
    ("GET", "clients?limit=0", None, 400, "from 1 to 1000"),
    ("GET", "clients?limit=" + "9" * 5000, None, 400, "from 1 to 1000"),
    ("GET", "clients?limit=1&limit=2", None, 400, "twice"),
    ("GET", "clients?serach=a", None, 400, "unknown field 'serach'"),
    ("GET", "clients?cursor=5", None, 400, "cursor"),
    ("GET", "clients?search=%ff", None, 400, "UTF-8"),
    ("GET", "clients/%ff", None, 400, "UTF-8"),
    ("GET", "clients/" + "x" * 17_000, None, 414, "larger than"),
    ("DELETE", "clients/nobody", None, 404, "'nobody'"),
    ("DELETE", "retained/%23", None, 400, "wildcard"),
    ("GET", "retained?filter=a%23", None, 400, "#"),
    ("GET", "queues/a%2Bb", None, 400, "invalid queue name"),
    ("GET", "explain?topic=a", None, 400, "client is required"),
    ("POST", "publish", "{", 400, "not valid JSON"),
    ("POST", "publish", "[" * 1000, 400, "not valid JSON"),
    ("POST", "publish", "[]", 400, "JSON object"),
    ("POST", "publish", {"topic": "a", "payload": "\ud800"}, 400, "surrogate"),
    ("POST", "publish", {"topic": "a", "qos": True}, 400, "qos must be"),
    ("POST", "publish", {"topic": "a", "payload": {}}, 400, "payload must be a string"),
    ("POST", "publish", {"topic": "a", "payload": "ü", "encoding": "base64"}, 400, "base64"),
    ("POST", "publish", {"topic": "$SYS/broker/uptime"}, 400, "reserved"),
    ("POST", "publish", {"topic": "a\n"}, 400, "control character"),
]


def test_bad_requests_get_a_json_reason(site):
    for method, path, body, expected, reason in BAD_REQUESTS:
        status, value = site.request(method, path, body)
        assert status == expected and reason in value["error"], (path, body, value)
    assert site.request("POST", "publish", headers={"Content-Length": "99999999"})[0] == 413


def test_pipelined_requests_are_answered_up_to_a_malformed_one(site):
    with socket.create_connection(("127.0.0.1", site.http_port)) as connection:
        connection.sendall(b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n" * 2 + b"nonsense\r\n\r\n")
        answer = b"".join(iter(lambda: connection.recv(4096), b""))
    assert answer.count(b"200 OK") == 2
    assert b'{"error":"the request line' in answer


# Request headers, and the status without a token setting and with one.
ACCESS = [
    ({}, (200, 401)),
    ({"Host": "localhost:1", "Origin": "http://localhost:1"}, (200, 401)),
    ({"Host": "localhost:1", "Origin": "http://localhost:2"}, (403, 403)),
    ({"Origin": "https://other.example"}, (403, 403)),
    ({"Origin": "null"}, (403, 403)),
    ({"Sec-Fetch-Site": "cross-site"}, (403, 403)),
    ({"Host": "other.example"}, (403, 401)),
    ({"Host": "other.example", "Origin": "http://other.example"}, (403, 401)),
    ({"X-Forwarded-For": "192.0.2.1"}, (403, 401)),
    ({"X-Forwarded-For": "192.0.2.1", "Authorization": "Bearer "}, (403, 401)),
    ({"X-Forwarded-For": "192.0.2.1", "Authorization": f"Bearer {TOKEN}"}, (403, 200)),
    ({"Authorization": "Bearer wrong"}, (200, 401)),
]


@pytest.mark.parametrize("mode", range(2))
def test_access(start, mode):
    sets = [f"http.token={TOKEN}"][:mode]
    site = start("websocket.origins=https://other.example,http://other.example", *sets)
    for headers, statuses in ACCESS:
        assert site.request("GET", "/metrics", headers=headers)[0] == statuses[mode], headers
        assert site.request("POST", "publish", {"topic": "a"}, headers)[0] == statuses[mode], headers


def test_only_routes_without_data_are_public(start):
    site = start(f"http.token={TOKEN}")
    paths = site.get("openapi.json")["paths"]
    public = {
        path
        for path in paths
        for method in paths[path]
        if site.request(method.upper(), path, headers={})[0] != 401
    }
    assert public == {"/health", "/ready", "/accepting", "/api/v1/openapi.json"}

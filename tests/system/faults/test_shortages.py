"""Fill each bounded resource: a bystander is served, also after a restart, and the broker recovers.

To cover another resource, add a row to SHORTAGES.
"""

import contextlib
import http.client
import itertools
import json
import os
import select
import threading
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import pytest

from tests.cluster.fleet import connect_fleet
from tests.cluster.harness import Cluster
from tests.cluster.links import DistantLink, NarrowDownlink
from tests.cluster.traffic import measure_slowdown
from tests.conformance import wire
from tests.support.bystander import Bystander
from tests.support.effort import case
from tests.support.line import WAIT, Line
from tests.support.ports import free_port
from tests.support.volume import small_volume
from tests.support.waiting import wait_for_count, wait_until
from tests.system.faults.daemon import MEMORY, Restartable

QUOTA_EXCEEDED = 0x97
PERSISTENT = {"clean_start": False, "properties": {"session_expiry_interval": 3600}}
SMALL_MEMORY = "capacity.maximum_bytes=16MB"
CABLE = "cable.enabled=true"
MAX_MESSAGES = 5000  # bounds every load
PAYLOAD = bytes(50_000)


class Site:
    """A daemon and the clients that a row leaves connected to it. It is a node if *cluster* is given."""

    def __init__(self, store, settings, volume, cluster=None, link=None):
        self.cluster = cluster
        self.link = link  # between the daemon and NATS
        if cluster is not None:
            own = {} if link is None else {"cluster.servers": link.url}
            settings = [*(f"{key}={value}" for key, value in (cluster.settings | own).items()), *settings]
        self.http = f"127.0.0.1:{free_port()}"
        self.volume = volume
        prefix = () if volume is None else volume.prefix
        self.web_port = free_port()
        flags = ("--listen", f"ws://127.0.0.1:{self.web_port}") if CABLE in settings else ()
        self.daemon = Restartable(store, (f"http.listen={self.http}", *settings), prefix=prefix, flags=flags)
        self.stack = contextlib.ExitStack()

    def client(self, client_id, topic_filter="", receive_buffer=0, **fields):
        line = Line(self.daemon.port, receive_buffer=receive_buffer)
        self.stack.callback(line.close)
        line.connect(client_id, **fields)
        if topic_filter:
            assert line.subscribe((topic_filter, 1)).reason_codes == [1]
        return line

    def peak_memory(self):
        with open(f"/proc/{self.daemon.pid}/status") as status:
            return next(int(line.split()[1]) << 10 for line in status if line.startswith("VmHWM"))

    def leave_sessions(self, count, topic_filter):
        for number in range(count):
            leave(self.client(f"device-{number}", topic_filter, **PERSISTENT))

    def api(self, method, path):
        request = urllib.request.Request(f"http://{self.http}/api/v1/{path}", method=method)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            request, timeout=WAIT
        ) as reply:
            return json.loads(reply.read() or "null")

    def gauge(self, name):
        line = self.client("watcher")
        line.send(wire.subscribe(1, f"$SYS/broker/{name}"))
        values = [int(packet.payload) for packet in line.fence() if packet.name == "PUBLISH"]
        leave(line)
        return values[-1] if values else 0

    def publish_until(self, is_done, topic_name, payload=PAYLOAD, **fields):
        """Publish until `is_done(reason_code)`. `{}` in *topic_name* stands for the message's number.

        The payloads differ, because a cluster stores equal ones once.
        """
        line = self.client("publisher")
        for number in range(MAX_MESSAGES):
            if is_done(publish(line, topic_name.format(number), b"%04d" % number + payload[4:], **fields)):
                return number
        raise AssertionError("the limit was not reached")

    def publish_until_counted(self, gauge, topic_name, payload=PAYLOAD):
        """Publish until the gauge moves. No message may be refused."""
        turns = itertools.count()

        def is_counted(reason_code):
            assert reason_code < 0x80
            return next(turns) % 20 == 0 and self.gauge(gauge) > 0

        self.publish_until(is_counted, topic_name, payload)


def publish(line, topic_name, payload, **fields):
    line.send(wire.publish(topic_name, payload, qos=1, **fields))
    return line.expect("PUBACK").reason_code or 0


def leave(line):
    line.send(wire.disconnect())
    line.rest()
    line.close()


def is_refused(reason_code):
    assert reason_code < 0x80 or reason_code == QUOTA_EXCEEDED
    return reason_code == QUOTA_EXCEEDED


# ---- filling


def send_firmware(site, count=1100):
    site.leave_sessions(count, "fleet/firmware")
    assert publish(site.client("publisher"), "fleet/firmware", bytes(1_000_000)) == 0
    assert site.gauge("publish/messages/dropped") == 0


def fill_abandoned_sessions(site, reason="disk_full"):
    site.leave_sessions(16, "#")
    leave(site.client("modest", "rare", **PERSISTENT))
    site.publish_until_counted(f"dropped/{reason}", "traffic")
    assert f"[{reason}]" in site.daemon.log()
    check_modest_backlog(site)


def fill_node(site):
    """The backlog of a shared subscription's member stays in the node's memory instead of going to NATS."""
    for number in range(16):
        leave(site.client(f"device-{number}", "$share/group/unused", **PERSISTENT))
    fill_abandoned_sessions(site, "memory")


def check_modest_backlog(site):
    publisher = site.client("publisher")
    assert [publish(publisher, "rare", bytes(200)) for _ in range(10)] == [0] * 10
    reader = site.client("modest", **PERSISTENT)
    assert [reader.expect("PUBLISH").payload for _ in range(10)] == [bytes(200)] * 10


def fill_volume_then(site, create):
    resident = site.client("resident", "resident", **PERSISTENT)
    site.volume.fill()
    wait_until(lambda: site.gauge("store/disk/free_bytes") == 0)
    create(site)
    time.sleep(1)  # the store measures its room again
    publisher = site.client("publisher")
    for payload in (bytes(4_000_000), *[b"small"] * 20):
        assert publish(publisher, "resident", payload) == 0
        packet = resident.expect("PUBLISH")
        assert packet.payload == payload
        resident.send(wire.puback(packet.packet_id))


def send_until_refused(site):
    """An offline session's messages and retained ones are refused once the headroom is used."""
    site.leave_sessions(1, "meter")
    publisher = site.client("publisher")
    for number in range(50):
        codes = (
            publish(publisher, "meter", PAYLOAD),
            publish(publisher, f"state/{number}", PAYLOAD, retain=True),
        )
    assert codes == (0x97, 0x97)
    assert site.gauge("store/unsynced/messages") == 0


def fill_memory_for_the_disk(site):
    """An offline session's messages and retained ones wait in memory."""
    site.leave_sessions(1, "meter")
    publisher = site.client("publisher")
    for number in range(50):
        assert publish(publisher, "meter", PAYLOAD) == 0
        assert publish(publisher, f"state/{number}", PAYLOAD, retain=True) < 0x80
    wait_until(lambda: site.gauge("store/unsynced/messages") > 50)
    assert site.gauge("publish/messages/dropped") == 0


def send_to_slow_readers(site):
    """The copies in their sockets would take several times the memory budget."""
    readers = [site.client(f"reader-{number}", "video", receive_buffer=4096) for number in range(40)]
    site.client("publisher").send(wire.publish("video", bytes(1_500_000)))
    wait_until(lambda: any(map(has_data, readers)))
    assert site.gauge("store/messages/bytes") < 12_000_000
    with ThreadPoolExecutor(len(readers)) as pool:
        sizes = pool.map(lambda reader: len(reader.expect("PUBLISH").payload), readers)
        assert list(sizes) == [1_500_000] * len(readers)


def has_data(line):
    return bool(select.select([line.sock], [], [], 0)[0])


def create_sessions(site, user_name="u" * 30_000):
    for number in range(MAX_MESSAGES):
        line = Line(site.daemon.port)
        line.send(wire.connect(f"device-{number}", user_name=user_name, **PERSISTENT))
        if line.expect("CONNACK").reason_code == QUOTA_EXCEEDED:
            line.close()
            return
        leave(line)
    raise AssertionError("the limit was not reached")


def create_sessions_at_once(site):
    lines = [site.stack.enter_context(contextlib.closing(Line(site.daemon.port))) for _ in range(100)]
    for number, line in enumerate(lines):
        line.send(wire.connect(f"device-{number}", user_name="ü" * 15_000, **PERSISTENT))
    assert {line.expect("CONNACK").reason_code for line in lines} == {0, QUOTA_EXCEEDED}


def create_subscriptions(site):
    line = site.client("collector", **PERSISTENT)
    filters = [(f"{number}/" + "f" * 2100, 1) for number in range(400)]
    for _ in range(10):  # each answer frees the part of the estimate that was not needed
        assert set(line.subscribe(*filters).reason_codes) == {1, QUOTA_EXCEEDED}


def fill_retained(site):
    site.publish_until(is_refused, "retained/{}", retain=True)


def fill_retained_then_replace(site):
    """The log overflows several times, so there are further snapshots."""
    leave(site.client("modest", "rare", **PERSISTENT))
    fill_retained(site)
    publisher = site.client("publisher")
    assert [publish(publisher, "retained/0", PAYLOAD, retain=True) for _ in range(100)] == [0] * 100
    check_modest_backlog(site)


def fill_queue(site):
    leave(site.client("modest", "rare", **PERSISTENT))
    site.publish_until(is_refused, "$queue/jobs")
    site.publish_until(is_refused, "$queue/jobs", bytes(200))
    check_modest_backlog(site)


def fill_history(site):
    site.publish_until_counted("logs/evicted/messages", "camera/{}")


def create_streams(site):
    site.publish_until_counted("logs/evicted/streams", "camera/{}", b"frame")


def fill_message_log(site):
    site.publish_until(lambda _: "cannot be written" in site.daemon.log(), "traffic", os.urandom(50_000))


def stall_viewer(site, **fields):
    """The viewer reads everything and acknowledges nothing, so the camera has to wait."""
    viewer = site.client("viewer", "#", **fields)
    camera = site.client("camera")
    frames = (wire.publish("camera", bytes(200_000), qos=1, packet_id=number) for number in range(1, 401))
    threading.Thread(target=ignore_errors, args=(viewer.rest, 10 * WAIT), daemon=True).start()
    threading.Thread(target=camera.push, args=tuple(frames), daemon=True).start()
    wait_until(lambda: site.gauge("publishers/slowed") == 1)


def ignore_errors(function, *arguments):
    with contextlib.suppress(OSError):
        function(*arguments)


def send_notice(site):
    """Each session needs a copy in NATS, and they would take twice its store."""
    site.leave_sessions(400, "fleet/notice")
    assert publish(site.client("publisher"), "fleet/notice", bytes(15_000)) == 0
    wait_until(lambda: 0 < site.gauge("dropped/disk_full") < 400)
    wait_until(lambda: stored_bytes(site) > 1_000_000)


def send_firmware_to_nats(site):
    send_firmware(site, 100)
    wait_until(lambda: stored_bytes(site) > 1_000_000)
    assert stored_bytes(site) < 2_000_000


def stored_bytes(site):
    return site.cluster.server.api("STREAM.INFO.MQ_STATE").get("state", {}).get("bytes", 0)


def drop_fleet_with_wills(site, count=1500):
    """Each will is published once."""
    watcher = site.client("will-watcher")
    watcher.subscribe(("status/#", 0))
    with connect_fleet(SimpleNamespace(port=lambda: site.daemon.port), count, has_wills=True):
        pass
    topics = [watcher.expect("PUBLISH").topic_name for _ in range(count)]
    assert sorted(topics) == sorted(f"status/{number}" for number in range(count))
    assert watcher.fence() == []


def expire_fleet(site, count=800):
    """The sessions have an unacknowledged message, and expire together."""
    brief = {"clean_start": False, "properties": {"session_expiry_interval": 1}}
    lines = [site.client(f"device-{number}", "fleet/notice", **brief) for number in range(count)]
    assert publish(site.client("publisher"), "fleet/notice", b"notice") == 0
    for line in lines:
        line.close()
    assert wait_for_count(lambda: site.gauge("clients/expired"), count) == count


def release_to_fleet(site, count=1100):
    site.leave_sessions(count, "fleet/notice")
    publisher = site.client("sender", **PERSISTENT)
    publisher.send(wire.publish("fleet/notice", b"notice", qos=2, packet_id=1), wire.pubrel(1))
    publisher.expect("PUBREC")
    publisher.expect("PUBCOMP")


def receive_notice_once(site, count=1100):
    for number in (*range(0, count, count // 10), count - 1):
        line = site.client(f"device-{number}", **PERSISTENT)
        assert line.expect("PUBLISH").payload == b"notice"
        assert site.api("GET", f"sessions/device-{number}")["queued"] == 0
        assert line.fence() == []


def kill_node_with_wills(site, count):
    """All of its devices return, and each will is published once."""
    count = round(count / measure_slowdown())  # the bystander's CONNECT waits behind these
    doomed = site.cluster.daemon()
    watcher = site.client("will-watcher")
    watcher.subscribe(("status/#", 0))
    with connect_fleet(doomed, count, has_wills=True):
        doomed.kill()
    with connect_fleet(SimpleNamespace(port=lambda: site.daemon.port), count, True, session_present=True):
        publish(site.client("publisher"), "status/end", b"")
        topics = [watcher.expect("PUBLISH").topic_name for _ in range(count + 1)]
    assert topics.pop() == "status/end"
    assert sorted(topics) == sorted(f"status/{number}" for number in range(count))


def adopt_backlog(site, count):
    """The backlog crosses the daemon's link once."""
    former = site.cluster.daemon()
    with contextlib.closing(Line(former.port())) as line:
        line.connect("device-0", **PERSISTENT).subscribe(("backlog", 1))
        leave(line)
    with contextlib.closing(Line(former.port())) as line:
        line.connect("publisher")
        for _ in range(count):
            publish(line, "backlog", bytes(10_000))
    wait_until(lambda: site.link.received > count * 10_000)  # the log
    publish(site.client("publisher"), "other", b"")
    before = site.link.received
    former.stop()
    wait_until(lambda: site.gauge("cluster/adopted_sessions"))
    assert site.link.received - before < 1.6 * count * 10_000 + 500_000  # Base64, and the bystander's traffic
    assert site.api("GET", "sessions/device-0")["queued"] == count


# ---- freeing


def delete_adopted_sessions(site):
    """A killed node's sessions appear after its lease, and the last only when others have been deleted."""

    def is_done():
        delete_sessions(site)
        return stores_data(site)

    wait_until(is_done)


def delete_sessions(site):
    while sessions := [
        each["client_id"] for each in site.api("GET", "sessions?search=device-&limit=5")["items"]
    ]:
        for client_id in sessions:
            site.api("DELETE", f"sessions/{client_id}")


def receive_firmware(site, count=1100):
    for number in range(0, count, count // 10):
        line = site.client(f"device-{number}", **PERSISTENT)
        assert len(line.expect("PUBLISH").payload) == 1_000_000


def delete_retained(site):
    line = site.client("publisher")
    for number in range(site.gauge("retained messages/count")):
        assert publish(line, f"retained/{number}", b"", retain=True) < 0x80


def delete_queue(site):
    site.api("DELETE", "queues/jobs")


def broadcast(site, data, count=1):
    """Post an array, and return the status. The broker's peak memory may grow by at most its budget."""
    body = b"[%b]" % b",".join([b'{"stream":"s","data":%b}' % data] * count)
    before = site.peak_memory()
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", site.web_port, timeout=WAIT * 4)) as web:
        web.request("POST", "/_broadcast", body)
        status = web.getresponse().status
    assert site.peak_memory() - before < 64 << 20
    return status


def broadcast_long_array(site, count=40_000, status=201):
    assert broadcast(site, b"1", count) == status


def broadcast_many_objects(site):
    assert broadcast(site, b"[%b{}]" % (b"{}," * 1_500_000)) == 201


def do_nothing(site):
    """The shortage needs no help."""


@dataclass
class Shortage:
    fill: Callable
    free: Callable = do_nothing
    settings: tuple = ()
    place: str = "disk"  # of the store: "disk", "volume" (a small one), "none" or "nats"
    quick: bool = True
    nats_bytes: str = "64GB"  # the server's max_file_store
    link: Callable | None = None  # makes a proxy to NATS


def on_full_volume(create, *settings):
    fill = partial(fill_volume_then, create=create)
    return Shortage(fill, lambda site: site.volume.free(), settings, place="volume")


def in_cluster(fill, free=do_nothing, *settings, quick=False, **options):
    return Shortage(fill, free, settings, "nats", quick, **options)


RECORD = 'streams.topics=["camera/#"]'
SMALL_LOG = "cluster.log_bytes=1MiB"
LARGER_LOG = "cluster.log_bytes=8MiB"
BROADCASTS = (CABLE, "capacity.maximum_bytes=64MiB")
DISTANT = partial(DistantLink, seconds=0.01)
SHORTAGES = {
    "one message for a fleet": Shortage(send_firmware, receive_firmware, ("store.fsync=never",)),
    "one message for a fleet, in memory": Shortage(send_firmware, receive_firmware, place="none"),
    "abandoned backlogs, in memory": Shortage(
        partial(fill_abandoned_sessions, reason="memory"), delete_sessions, (SMALL_MEMORY,), "none"
    ),
    "abandoned backlogs": Shortage(fill_abandoned_sessions, delete_sessions, (SMALL_MEMORY,), "volume"),
    "abandoned sessions": Shortage(create_sessions, delete_sessions, (SMALL_MEMORY, "store.fsync=never")),
    "retained, in memory": Shortage(fill_retained, delete_retained, (SMALL_MEMORY, "store.fsync=never")),
    "retained": Shortage(fill_retained, delete_retained, ("capacity.maximum_bytes=64MB",), "volume"),
    "queue": Shortage(fill_queue, delete_queue, place="volume"),
    "history": Shortage(fill_history, settings=(RECORD,), place="volume"),
    "history, in memory": Shortage(fill_history, settings=(RECORD, SMALL_MEMORY), place="none"),
    "history limit": Shortage(
        fill_history, settings=(RECORD, "streams.maximum_total_bytes=5MB"), quick=False
    ),
    "number of streams": Shortage(create_streams, settings=(RECORD, "streams.maximum_streams=100")),
    "message log": Shortage(fill_message_log, settings=("message_log.path={folder}/log",), place="volume"),
    "another program": on_full_volume(partial(create_sessions, user_name="u" * 400)),
    "another program, messages": on_full_volume(send_until_refused),
    "another program, messages in memory": on_full_volume(
        fill_memory_for_the_disk, "store.on_failure=memory"
    ),
    "another program, sessions at once": on_full_volume(create_sessions_at_once),
    "another program, subscriptions": on_full_volume(create_subscriptions),
    "slow readers": Shortage(send_to_slow_readers, settings=(SMALL_MEMORY,), place="none"),
    "stalled viewer": Shortage(stall_viewer, settings=("limits.stall_timeout=300",)),
    "long array of broadcasts": Shortage(broadcast_long_array, settings=BROADCASTS, place="none"),
    "too long array of broadcasts": Shortage(
        partial(broadcast_long_array, count=300_000, status=413), settings=BROADCASTS, place="none"
    ),
    "broadcast of many objects": Shortage(broadcast_many_objects, settings=BROADCASTS, place="none"),
    "a fleet with wills drops": Shortage(drop_fleet_with_wills, settings=("store.fsync=never",)),
    "a fleet expires": Shortage(expire_fleet, settings=("store.fsync=never",)),
    "one QoS 2 message for a fleet": Shortage(release_to_fleet, receive_notice_once, ("store.fsync=never",)),
    "cluster, wills": in_cluster(
        partial(kill_node_with_wills, count=50), do_nothing, "capacity.grace_time=1", link=DISTANT, quick=True
    ),
    "cluster, storm of wills": in_cluster(partial(kill_node_with_wills, count=2000), link=DISTANT),
    "cluster, backlog at 10 Mbit/s": in_cluster(
        partial(adopt_backlog, count=1000), link=partial(NarrowDownlink, bytes_per_second=1_250_000)
    ),
    "cluster, backlog at 1.6 Mbit/s": in_cluster(
        partial(adopt_backlog, count=150), link=partial(NarrowDownlink, bytes_per_second=200_000)
    ),
    "cluster, one message for a fleet": in_cluster(
        send_firmware_to_nats, partial(receive_firmware, count=100), LARGER_LOG, nats_bytes="64MB"
    ),
    "cluster, small message for a fleet": in_cluster(
        send_notice, delete_adopted_sessions, SMALL_LOG, nats_bytes="4MB"
    ),
    "cluster, abandoned backlogs": in_cluster(
        fill_abandoned_sessions, delete_adopted_sessions, SMALL_LOG, nats_bytes="8MB"
    ),
    "cluster, abandoned sessions": in_cluster(
        create_sessions, delete_adopted_sessions, SMALL_LOG, nats_bytes="8MB"
    ),
    "cluster, retained": in_cluster(fill_retained_then_replace, delete_retained, SMALL_LOG, nats_bytes="8MB"),
    "cluster, queue": in_cluster(fill_queue, delete_queue, LARGER_LOG, nats_bytes="32MB", quick=True),
    "cluster, stalled viewer": in_cluster(
        partial(stall_viewer, **PERSISTENT),
        lambda site: site.client("viewer"),
        "limits.stall_timeout=300",
        LARGER_LOG,
        nats_bytes="24MB",
    ),
    "cluster, full node": in_cluster(fill_node, delete_adopted_sessions, SMALL_MEMORY),
}


def stores_data(site):
    """Return True if a new session, its backlog, a retained message and a job are all accepted."""
    with contextlib.closing(Line(site.daemon.port)) as line:
        line.send(wire.connect("probe", **PERSISTENT))
        if line.expect("CONNACK").reason_code or line.subscribe(("probe", 1)).reason_codes != [1]:
            return False
        leave(line)
    publisher = site.client("publisher")
    codes = [publish(publisher, "probe", PAYLOAD, retain=True), publish(publisher, "$queue/probe", PAYLOAD)]
    leave(publisher)  # or each repetition would count toward the limit on takeovers
    is_queued = site.api("GET", "sessions/probe")["queued"] == 1
    site.api("DELETE", "sessions/probe")
    return codes == [0, 0] and is_queued


@pytest.mark.parametrize(
    ("name", "end"),
    [
        # A killed node's sessions wait for its lease to end.
        case(name, end, quick=shortage.quick and end == ("stop" if shortage.place == "nats" else "kill"))
        for name, shortage in SHORTAGES.items()
        for end in ("kill", "stop")
    ],
)
def test_bystander_is_served_and_the_broker_recovers(tmp_path, name, end):
    shortage = SHORTAGES[name]
    with contextlib.ExitStack() as stack:
        volume = (
            stack.enter_context(small_volume(tmp_path / "volume")) if shortage.place == "volume" else None
        )
        folder = tmp_path if volume is None else volume.folder
        store = MEMORY if shortage.place in ("none", "nats") else folder / "broker.db"
        cluster = link = None
        if shortage.place == "nats":
            cluster = stack.enter_context(Cluster(tmp_path, max_store=shortage.nats_bytes))
        if shortage.link is not None:
            link = stack.enter_context(contextlib.closing(shortage.link(cluster.server)))
        site = Site(store, [each.format(folder=folder) for each in shortage.settings], volume, cluster, link)
        stack.enter_context(contextlib.closing(site.daemon))
        stack.enter_context(site.stack)
        site.daemon.start()
        with Bystander(site.daemon.port) as bystander:
            shortage.fill(site)
            bystander.check()
        if shortage.place != "none":
            site.daemon.kill() if end == "kill" else site.daemon.stop()
            site.daemon.start()
        with Bystander(site.daemon.port) as bystander:
            bystander.check()
            shortage.free(site)
            wait_until(lambda: stores_data(site))
            bystander.check()
        assert cluster is None or "exceed" not in cluster.server.log
    assert [line for line in site.daemon.complaints if "Traceback" in line or "unexpected" in line] == []

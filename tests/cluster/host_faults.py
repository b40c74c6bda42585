"""Seeded faults on the three hosts of docs/operations/cluster.md, behind its load balancer.

    python -m tests.cluster.host_faults newest --seeds 50

A seed chooses the kind of fault, its length, and the stream whose leader it hits. It does not repeat the
timing. Each fault must lose no message, and must neither cut a healthy node's client nor publish its will.
Attempts that devices have abandoned must not end a later connection, or leave a device marked as offline, and
no queue worker may end.
"""

import argparse
import os
import random
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.cluster import traffic
from tests.cluster.devices import QUEUE, Devices
from tests.cluster.harness import KEPT
from tests.cluster.three_hosts import NATS_LOGIN, HostServer, isolate, run, start_hosts
from tests.cluster.workers import Workers
from tests.support.nats import VERSIONS, WAIT_SECONDS
from tests.support.waiting import wait_for_count, wait_until

STREAMS = ["MQ_SHARED", "MQ_SHARED", "MQ_LOG", "MQ_STATE", "MQ_STREAMS"]  # the first holds the leases
DEVICES = 48
FAULT_SECONDS = (3, 25)  # the lease is 15 s


@contextmanager
def lose_power(host):
    host.lose_power()
    yield
    run("ip", "link", "set", host.name, "up")
    host.server = HostServer(host.program, host)
    host.start_node()


@contextmanager
def cut_off_host(host):
    run("ip", "link", "set", host.name, "down")
    yield
    run("ip", "link", "set", host.name, "up")


@contextmanager
def pause_host(host):
    with pause_server(host):
        host.node.pause()
        yield
        host.node.resume()


@contextmanager
def kill_node(host):
    host.node.kill()
    yield
    host.start_node()


@contextmanager
def kill_server(host):
    host.server.kill()
    yield
    host.server = HostServer(host.program, host)


@contextmanager
def pause_server(host):
    host.server.pause()
    yield
    host.server.resume()


@contextmanager
def cut_off_server(host):
    """The nodes still reach the server, but the other servers do not."""
    rules = [["ipproto", "tcp", end, "6222", "blackhole"] for end in ("sport", "dport")]
    for rule in rules:
        run(*host.prefix, "ip", "rule", "add", *rule)
    yield
    for rule in rules:
        run(*host.prefix, "ip", "rule", "delete", *rule)


NODE_FAULTS = [lose_power, cut_off_host, pause_host, kill_node]
FAULTS = [*NODE_FAULTS, kill_server, pause_server, cut_off_server]


def describe_group(hosts, stream):
    return hosts[0].server.api(f"STREAM.INFO.{stream}", NATS_LOGIN).get("cluster", {})


def is_whole(hosts):
    with suppress(OSError):
        if all(host.get("/ready")[0] == 200 and len(host.live_nodes()) == 3 for host in hosts):
            followers = [
                each for name in STREAMS[1:] for each in describe_group(hosts, name).get("replicas", ())
            ]
            return sum(each["current"] for each in followers) == 8
    return False


def spread(hosts, devices):
    """Bring devices to all nodes, and return the name of each one's host."""
    while True:
        wait_for_count(devices.count_connected, DEVICES, "the devices")
        clients = hosts[0].api("clients?search=device").get("items", ())
        places = {each["client_id"]: each["node"] for each in clients}
        if len(places) == DEVICES and len(set(places.values())) == len(hosts):
            return places
        devices.reconnect()


def drain(host, client_id):
    """Return the messages that have been kept for a session."""
    client = host.connect(client_id, session_present=True, **KEPT)
    client.auto_ack = True
    topic_name = {"wills": "status/end", "worker": QUEUE}[client_id]
    marker = os.urandom(8)
    publisher = host.connect("marker")
    publisher.publish(topic_name, marker, 1)
    packets = []
    while (packet := client.expect("PUBLISH", timeout=WAIT_SECONDS)).payload != marker:
        packets.append(packet)
    for each in (client, publisher):
        each.disconnect()
    return packets


def count_marked_offline(host, devices):
    client = host.connect("reader")
    client.subscribe("status/#")
    offline = {packet.topic_name for packet in client.drain() if packet.payload == b"offline"}
    client.disconnect()
    return sum(each.is_impatient and f"status/{each.name}" in offline for each in devices.all)


def run_seed(seed, hosts, devices, workers, load, jobs):
    """Return the numbers of things that must not happen. *jobs* collects the payloads from the queue."""
    choices = random.Random(seed)
    fault = FAULTS[seed % len(FAULTS)]
    stream = choices.choice(STREAMS)
    seconds = choices.uniform(*FAULT_SECONDS)
    places = spread(hosts, devices)
    drain(hosts[0], "wills")
    leader = wait_until(lambda: describe_group(hosts, stream).get("leader"), f"the leader of {stream}")
    host = next(each for each in hosts if each.name == leader)
    healthy = [each for each in devices.all if fault not in NODE_FAULTS or places[each.name] != leader]
    cuts = {device: device.cuts for device in devices.all}

    devices.is_publishing = True
    time.sleep(choices.uniform(0.5, 1.5))
    with fault(host):
        time.sleep(seconds)
    wait_until(lambda: is_whole(hosts), "the cluster to be whole", 3 * WAIT_SECONDS)
    load.verify()
    for publisher in load.publishers:
        publisher.limit = sys.maxsize
    devices.is_publishing = False
    wait_until(
        lambda: devices.count_connected() == DEVICES and not any(each.unacknowledged for each in devices.all),
        "the last acknowledgements",
    )
    with suppress(AssertionError):
        wait_until(lambda: not devices.count_undelivered() and devices.queued_payloads() <= workers.payloads)
    jobs.update(packet.payload for packet in drain(hosts[0], "worker"))
    wills = {packet.topic_name for packet in drain(hosts[0], "wills") if packet.payload == b"offline"}
    counts = Counter(
        lost_messages=devices.count_undelivered() + len(devices.queued_payloads() - jobs),
        cut_clients=sum(max(0, each.cuts - cuts[each] - (each not in healthy)) for each in devices.all),
        false_wills=sum(f"status/{device.name}" in wills for device in healthy),
        marked_offline=count_marked_offline(hosts[0], devices),
        lost_jobs=len(devices.queued_payloads() - workers.payloads),
        ended_workers=len(workers.errors()),
    )
    what = f"{fault.__name__} for {seconds:.0f} s on {leader}, the leader of {stream}"
    print(f"seed {seed}: {what}: {dict(counts)}; {len(wills)} wills in all", flush=True)
    return counts


def main(folder, program, haproxy, first, count):
    traffic.MESSAGES_PER_SECOND.update({1: 100, 2: 10})
    with ExitStack() as cleanup:
        hosts, balancer = start_hosts(Path(folder), program, haproxy, cleanup)
        for client_id, topic_filter in [("wills", "status/#"), ("worker", QUEUE)]:
            client = balancer.connect(client_id, **KEPT)
            client.subscribe(topic_filter, qos=1)
            client.disconnect()
        devices = Devices(balancer, DEVICES, impatient=DEVICES // 2)
        workers = Workers(hosts, QUEUE.removeprefix("$queue/"), cleanup)
        load = traffic.Traffic(balancer, balancer)
        jobs = set()
        seeds = range(int(first), int(first) + int(count))
        failed = [seed for seed in seeds if run_seed(seed, hosts, devices, workers, load, jobs).total()]
        messages = sum(each.sent for each in (*devices.all, *load.publishers)) + len(jobs)
        print(f"{len(seeds)} faults amid {messages} messages; failed seeds: {failed}", flush=True)
        assert not failed, workers.errors()
        assert not any("Traceback" in path.read_text() for path in Path(folder).glob("*/node*.log"))


if __name__ == "__main__" and os.getpid() == 1:
    main(*sys.argv[1:])
elif __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument(
        "version", choices=[name for name in VERSIONS if name != "2.9"], help="of nats-server"
    )
    parser.add_argument("--seeds", type=int, default=len(FAULTS), help="how many faults")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    args = parser.parse_args()
    logs = tempfile.mkdtemp(prefix="host-faults-")
    print(f"the hosts' logs are in {logs}", flush=True)
    sys.exit(isolate("host_faults", logs, args.version, args.first, args.seeds))

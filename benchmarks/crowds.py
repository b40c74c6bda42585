"""Measure a bystander's longest wait while something happens to a whole fleet at once.

    python -m benchmarks.crowds [wills] [expiry] [fan-out] [users] [floods] [--release FOLDER] [--scale 0.1]

wills    15,000 persistent clients with wills lose their connections.
expiry   100,000 offline sessions, each with a queued message, expire in the same sweep.
fan-out  One QoS 2 message is queued for 100,000 offline sessions.
users    Among 50,000 users with rules, 5,000 of them connected, one is added, changed, banned and removed.
floods   One, four and sixteen clients send pings as fast as they can, and read no answer.

The bystander sends one ping after the other. Needs Linux and two idle cores.
"""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import os
import resource
import select
import socket
import sqlite3
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from multiprocessing.connection import Connection
from pathlib import Path

from benchmarks import peers
from benchmarks.backlog import LOAD_CORE, TIMEOUT_SECONDS, VERSION, Client, Server, statistic
from benchmarks.mqttload import compare
from broker.auth.hashes import hash_pbkdf2
from broker.operations.admin.admin_client import AdminClient
from broker.packet.codec import encode
from broker.packet.packets import Connect, Pingreq, Pubcomp, Publish, Pubrel, Will

CONNECTIONS = 15_000
SESSIONS = 100_000
USERS = 50_000
USER_FLAGS = "--set auth.password_file=passwords --set auth.anonymous=loopback --set acl.file=rules"
CONNECTS_AT_ONCE = 500
CONNACK_BYTES = 4
FLOODERS = (1, 4, 16)
FLOOD_SECONDS = 3.0
PING_PAUSE_SECONDS = 0.002
SETTLE_SECONDS = 0.5  # covers the commit and the garbage collection that follow an event
START_ALLOWANCE = 1.5  # the sessions expire after this many times the duration of the previous start


@dataclass
class Result:
    wait_seconds: float = 0.0
    total_seconds: float = 0.0
    memory_growth: float = 0.0  # the peak after the event, divided by the peak before it


def ping(server: Server, pipe: Connection) -> None:
    """Ping until the pipe has input, then send the longest wait."""
    longest = 0.0
    with contextlib.closing(Client(server, "bystander")) as client:
        pipe.send(None)
        while not pipe.poll(PING_PAUSE_SECONDS):
            began = time.perf_counter()
            client.send(Pingreq())
            next(client.packets)
            longest = max(longest, time.perf_counter() - began)
    pipe.send(longest)


@contextlib.contextmanager
def bystander(server: Server) -> Iterator[Callable[[Callable[[], object]], Result]]:
    """Start the bystander's process, and yield a function that measures one event.

    The process is forked first, so that it holds no copy of the fleet's sockets.
    """
    ours, theirs = multiprocessing.Pipe()

    def wait_then_ping() -> None:
        theirs.recv()
        ping(server, theirs)

    def measure(event: Callable[[], object]) -> Result:
        memory = compare.peak_rss_mib([server.pid])
        ours.send(None)
        ours.recv()
        began = time.perf_counter()
        event()
        total = time.perf_counter() - began
        time.sleep(SETTLE_SECONDS)
        ours.send(None)
        return Result(ours.recv(), total, compare.peak_rss_mib([server.pid]) / memory)

    process = multiprocessing.get_context("fork").Process(target=wait_then_ping, daemon=True)
    process.start()
    try:
        yield measure
    finally:
        process.kill()
        process.join()


def wills(server: Server, scale: float) -> Result:
    count = round(CONNECTIONS * scale)
    with server.running(), bystander(server) as measure, contextlib.ExitStack() as fleet:
        for start in range(0, count, CONNECTS_AT_ONCE):
            streams = []
            for number in range(start, min(count, start + CONNECTS_AT_ONCE)):
                will = Will(f"status/{number}", b"offline", qos=1, retain=True)
                connect = Connect(f"device-{number}", VERSION, clean_start=False, keep_alive=0, will=will)
                stream = socket.create_connection(("127.0.0.1", server.port), TIMEOUT_SECONDS)
                fleet.enter_context(stream).sendall(encode(connect, VERSION))
                streams.append(stream)
            if any(stream.recv(CONNACK_BYTES)[3:] != b"\0" for stream in streams):
                sys.exit("the broker refused a connection")
        time.sleep(SETTLE_SECONDS)

        def drop() -> None:
            fleet.close()
            wait_for(lambda: statistic(server, "retained messages/count") == count)

        return measure(drop)


def wait_for(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit("the broker did not finish its work")
        time.sleep(0.1)


@contextlib.contextmanager
def open_store(server: Server) -> Iterator[sqlite3.Connection]:
    with contextlib.closing(sqlite3.connect(server.folder / "b.db")) as store, store:
        yield store


def store_sessions(server: Server, count: int) -> None:
    """Leave one session, and copy its rows. Connecting each would take most of the benchmark's time."""
    with server.running():
        Client(server, "device", "fleet", clean=False).close()
        wait_for(lambda: statistic(server, "clients/disconnected") == 1)
    with open_store(server) as store:
        session = store.execute("SELECT * FROM session").fetchone()
        subscription = store.execute("SELECT * FROM subscription").fetchone()
        row_ids = range(1000, 1000 + 2 * (count - 1), 2)
        copies = {
            "session": [(each, f"device-{each}", *session[2:]) for each in row_ids],
            "subscription": [(each + 1, each, *subscription[2:]) for each in row_ids],
        }
        for table, rows in copies.items():
            store.executemany(f"INSERT INTO {table} VALUES ({', '.join('?' * len(rows[0]))})", rows)


def fan_out(server: Server, scale: float) -> Result:
    store_sessions(server, round(SESSIONS * scale))
    with server.running(), bystander(server) as measure:
        publisher = Client(server, "publisher", clean=False)

        def publish() -> None:
            publisher.send(Publish("fleet", bytes(64), 2, packet_id=1))
            publisher.send(Pubrel(1))
            if not isinstance(list(islice(publisher.packets, 2))[-1], Pubcomp):
                sys.exit("the broker refused the message")

        with contextlib.closing(publisher):
            return measure(publish)


def expiry(server: Server, scale: float) -> Result:
    """Use the store that `fan_out` has left."""
    delay = START_ALLOWANCE * (server.start_seconds + 2 * scale) + 1
    with open_store(server) as store:
        expires_at = time.time() + delay
        store.execute("UPDATE session SET ends_at = ?", (expires_at,))
    with server.running(), bystander(server) as measure:
        time.sleep(max(0.0, expires_at - time.time() - SETTLE_SECONDS))
        if time.time() > expires_at:
            sys.exit("the sessions expired before the broker had started; try again on an idle machine")

        def expire() -> None:
            wait_for(lambda: statistic(server, "clients/disconnected") == 0)
            rows = -1
            while rows < (rows := statistic(server, "store/rows")):  # their messages are deleted last
                time.sleep(SETTLE_SECONDS)

        return measure(expire)


def users(server: Server, scale: float) -> Result:
    names = [f"device-{number}" for number in range(round(USERS * scale))]
    rules = (f"user {name}\ntopic write sensors/{name}/#\ntopic read commands/{name}\n" for name in names)
    (server.folder / "rules").write_text("".join(rules))
    (server.folder / "passwords").write_text("".join(f"{name}:{hash_pbkdf2(b'x', 1)}\n" for name in names))
    with server.running(), bystander(server) as measure, contextlib.ExitStack() as fleet:
        for name in names[::10]:
            stream = fleet.enter_context(
                socket.create_connection(("127.0.0.1", server.port), TIMEOUT_SECONDS)
            )
            stream.sendall(
                encode(Connect(name, VERSION, keep_alive=0, user_name=name, password=b"x"), VERSION)
            )
            if stream.recv(CONNACK_BYTES)[3:] != b"\0":
                sys.exit("the broker refused a connection")
        control = fleet.enter_context(contextlib.closing(AdminClient(f"unix:{server.folder}/b.db-ctl")))

        def change() -> None:
            control.call("POST", "/users", {"user_name": "new", "password": "x", "rules": ["read a"]})
            control.call("POST", "/rules", {"user_name": names[0], "rules": ["read b"]})
            control.call("POST", "/bans", {"kind": "user_name", "value": names[0]})
            control.call("DELETE", f"/users/{names[0]}")

        return measure(change)


def flood(server: Server, count: int, scale: float) -> Result:
    """The broker closes each flooding connection, so the event includes the input that is cut off."""
    pings = encode(Pingreq(), VERSION) * 16_384
    with server.running(), bystander(server) as measure, contextlib.ExitStack() as fleet:

        def connect(number: int) -> socket.socket:
            stream = socket.create_connection(("127.0.0.1", server.port), TIMEOUT_SECONDS)
            fleet.enter_context(stream).sendall(encode(Connect(f"flood-{number}", VERSION), VERSION))
            return stream

        def send() -> None:
            sent = dict.fromkeys(map(connect, range(count)), 0)
            deadline = time.monotonic() + FLOOD_SECONDS * scale
            while time.monotonic() < deadline:
                for stream in select.select([], sent, [], 0.1)[1]:
                    sent[stream] += stream.send(pings[sent[stream] % 2 :])
            for number in range(count):
                control.call("DELETE", f"/clients/flood-{number}")

        control = fleet.enter_context(contextlib.closing(AdminClient(f"unix:{server.folder}/b.db-ctl")))
        return measure(send)


def measure_all(daemon: peers.Daemon, folder: Path, parts: list[str], scale: float) -> dict[str, Result]:
    results = {}
    if "wills" in parts:
        results["wills"] = wills(Server(daemon, folder), scale)
    for count in FLOODERS if "floods" in parts else ():
        results[f"flood of {count}"] = flood(Server(daemon, folder), count, scale)
    if "users" in parts:
        results["users"] = users(Server(peers.from_source(daemon.title, USER_FLAGS), folder), scale)
    if "fan-out" in parts or "expiry" in parts:
        server = Server(daemon, folder)
        results["fan-out"] = fan_out(server, scale)
        if "expiry" in parts:
            results["expiry"] = expiry(server, scale)
    return results


def describe(result: Result) -> str:
    return f"{result.wait_seconds * 1000:,.0f} | {result.total_seconds:.1f} | {result.memory_growth:.2f}"


def main() -> int:
    names = ["wills", "expiry", "fan-out", "users", "floods"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    parser.add_argument(
        "--release", type=Path, metavar="FOLDER", help="the source tree of an earlier release"
    )
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the counts")
    parser.add_argument("--folder", help="where to create the stores")
    args = parser.parse_args()
    if unknown := set(args.parts) - set(names):
        parser.error(f"unknown part {unknown.pop()!r}; choose from {', '.join(names)}")
    parts = args.parts or names
    daemons = [peers.from_source("This tree")]
    if args.release:
        peers.check_source_tree(args.release)
        environment = daemons[0].env | {"PYTHONPATH": str(args.release.resolve())}
        daemons.append(replace(daemons[0], title="Release", env=environment))
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    os.sched_setaffinity(0, {LOAD_CORE})
    peers.CACHE.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=args.folder or peers.CACHE) as folder:
        results = [measure_all(daemons[0], Path(folder).resolve(), parts, args.scale)]
        released_parts = [part for part in parts if part != "users"]
        results += [
            measure_all(each, Path(folder).resolve(), released_parts, args.scale) for each in daemons[1:]
        ]
    print("| Event | Broker | Longest wait, ms | Duration, s | Growth of peak memory | Release / this |")
    print("| --- | --- | ---: | ---: | ---: | --- |")
    for part in results[0]:
        verdict = ""
        if args.release and part in results[1]:
            ratio = results[1][part].wait_seconds / results[0][part].wait_seconds
            verdict = f"{ratio:.3f}"
        for daemon, result in zip(daemons, results, strict=True):
            if part in result:
                print(f"| {part} | {daemon.title} | {describe(result[part])} | {verdict} |")
            verdict = ""
    return 0


if __name__ == "__main__":
    sys.exit(main())

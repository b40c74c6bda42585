"""Accepting on a loop without add_reader, and near the limit on open files."""

import asyncio
import contextlib
import errno
import re
import socket
import subprocess
import sys
import threading

import pytest

from broker.transport.accept import accept_from
from broker.transport.base import READ_BYTES, Peer
from broker.transport.tcp import TcpConnection
from tests.support.waiting import wait_until
from tests.transport.sockets import PATIENCE, run, send, serving

CONNECT = bytes.fromhex("100c00044d515454040200000000")
CONNACK = b"\x20\x02\x00\x00"
LIMITED_DAEMON = """
import resource, runpy
resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
runpy.run_module("broker", run_name="__main__")
"""


@run
async def test_listener_works_without_add_reader(monkeypatch):
    def missing(*args):
        raise NotImplementedError

    monkeypatch.setattr(asyncio.get_running_loop(), "add_reader", missing)
    async with serving(engine="asyncio") as server:
        for _ in range(3):
            connection, sock = await server.pair()
            with sock:
                await send(sock, b"x")
                assert await connection.read() == b"x"
    assert "accept" not in [thread.name for thread in threading.enumerate()]


@pytest.mark.parametrize("code", [errno.ENOTCONN, errno.ECONNRESET, errno.EPROTO])
@run
async def test_connection_that_fails_in_the_backlog_does_not_pause_the_listener(code, monkeypatch, caplog):
    def fail_once(sock):
        monkeypatch.setattr("broker.transport.accept.accept_from", accept_from)
        raise OSError(code, "the peer is gone")

    monkeypatch.setattr("broker.transport.accept.accept_from", fail_once)
    async with serving() as server:
        _, sock = await server.pair()
        sock.close()
    assert caplog.messages == []


@run
async def test_read_that_completes_after_a_pause_is_kept():
    connection = TcpConnection(memoryview(bytearray(READ_BYTES)), 1, Peer("test", "tcp"))
    for data in b"a" * 10, b"b" * READ_BYTES:
        asyncio.protocols._feed_data_to_buffered_proto(connection, data)  # as the loop on Windows does
    assert await connection.read() == b"a" * 10 + b"b" * (READ_BYTES - 10)
    assert await connection.read() == b"b" * 10


def test_message_log_and_ctl_work_while_connections_wait_for_descriptors(tmp_path):
    output = tmp_path / "output"
    settings = [
        "listen=tcp://127.0.0.1:0",
        f"store.path={tmp_path / 'store.db'}",
        f"message_log.path={tmp_path / 'log'}",
        "message_log.fsync=ack",
        "message_log.segment_bytes=1",
        f"http.socket={tmp_path}/c",
    ]
    command = [sys.executable, "-c", LIMITED_DAEMON, *(f"--set={each}" for each in settings)]
    with contextlib.ExitStack() as stack:
        file = stack.enter_context(output.open("w"))
        process = stack.enter_context(subprocess.Popen(command, stdout=file, stderr=file))
        stack.callback(process.kill)
        port = int(wait_until(lambda: re.search(r"tcp://127.0.0.1:(\d+) ", output.read_text()))[1])
        clients = []
        for _ in range(150):
            clients.append(stack.enter_context(socket.create_connection(("127.0.0.1", port), PATIENCE)))
            clients[-1].sendall(CONNECT)
        wait_until(lambda: "32 are reserved for the broker (raise ulimit -n)" in output.read_text())

        assert clients[0].recv(4) == CONNACK
        for _ in range(5):
            clients[0].sendall(b"\x32\x05\x00\x01t\x00\x01")
            assert clients[0].recv(4) == b"\x40\x02\x00\x01"

        status = [sys.executable, "-m", "broker", "ctl", "--url", f"unix:{tmp_path}/c", "status"]
        assert subprocess.run(status, capture_output=True, timeout=PATIENCE).returncode == 0

        for client in clients[:-1]:
            client.close()
        assert clients[-1].recv(4) == CONNACK
        assert output.read_text().count("Too many open files") == 1

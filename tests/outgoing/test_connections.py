"""Every kind of outgoing connection passes a silent address and accepts a private authority."""

import asyncio
import json
import logging
import socket
import ssl

import pytest

from broker import Broker, Config, Tls
from broker.auth.http import WebService
from broker.config import Protocol
from broker.outgoing.health import Health
from broker.outgoing.mqtt import connect
from broker.outgoing.sockets import open_socket, open_socket_blocking
from broker.packet.packets import Connect
from tests.outgoing.support import NAME
from tests.outgoing.support import private_authority as private_authority
from tests.outgoing.support import silent_address as silent_address
from tests.outgoing.support import two_addresses as two_addresses
from tests.support.peer import Clock, run_async
from tests.support.ports import free_port

both_forms = pytest.mark.parametrize(
    "open_",
    [
        lambda *address, seconds=30: open_socket_blocking(*address, seconds),
        lambda *address, seconds=30: asyncio.run(asyncio.wait_for(open_socket(*address), seconds)),
    ],
    ids=["blocking", "asyncio"],
)


@both_forms
def test_errors_name_the_cause(open_, silent_address):
    with pytest.raises(ConnectionRefusedError):
        open_("127.0.0.1", free_port())
    with pytest.raises(TimeoutError):
        open_(*silent_address, seconds=0.6)
    with pytest.raises(socket.gaierror, match="the host name is invalid"):
        open_("a..b", 1)


@pytest.mark.parametrize("scheme", ["tls", "wss"])
@run_async
async def test_mqtt(two_addresses, private_authority, tmp_path, scheme):
    tls = Tls(certificate=tmp_path / "server.pem", key=tmp_path / "server.key")
    config = Config(listen=(f"{scheme}://127.0.0.1:0",), tls=tls, protocol=Protocol(anonymous="everywhere"))
    async with Broker(config) as broker:
        connection = await connect(broker.addresses[0].replace("127.0.0.1", NAME), Connect("c"))
        await connection.ping()
        await connection.close()


@run_async
async def test_key_sets_and_callbacks(two_addresses, private_authority, tmp_path):
    async def answer(reader, writer):
        request = await reader.readuntil(b"\r\n\r\n")
        body = json.dumps(request.decode().split("\r\n")[1]).encode()
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0, ssl=private_authority) as server:
        port = server.sockets[0].getsockname()[1]
        service = WebService(f"https://{NAME}:{port}/", "url", 30, 1)
        assert await service.request("GET", {}, None) == (200, f'"Host: {NAME}:{port}"'.encode())
        service.stop()
        strict = ssl.create_default_context()
        with pytest.raises(ssl.SSLCertVerificationError, match="key usage"):  # the default is strict
            await asyncio.open_connection("127.0.0.1", port, ssl=strict, server_hostname=NAME)


def test_a_service_is_a_problem_while_it_keeps_failing(caplog):
    caplog.set_level(logging.INFO)
    clock = Clock()
    health = Health("Redis", logging.getLogger("test"), clock)
    health.record_failure("refused")
    assert health.problems() == []
    for _ in range(10):
        health.record_failure("read only")
    assert health.problems() == ["Redis is failing: read only"]
    for _ in range(10):
        health.record_success()
        assert health.problems() == []
        health.record_failure("busy")
    assert caplog.messages == ["Redis is failing: refused", "Redis works again"]
    for _ in range(10):
        health.record_failure("down")
    assert caplog.messages[2:] == ["Redis is failing: down"]
    clock.now += 301
    assert health.problems() == []

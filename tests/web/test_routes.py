"""HTTP routes and WebSocket handlers that wait, through a small front end."""

import asyncio
import contextlib
import http.client
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker import Broker
from broker.config import load
from broker.outgoing.websocket import ClientSocket, ConnectionClosed
from broker.transport.frames import FrameReader, Text, text_frame
from broker.transport.http11 import BodyReader, parse_head
from broker.web.http import Response, http_route
from broker.web.service import WebService
from broker.web.socket import WebSocket
from tests.support.peer import run_async
from tests.transport.web import masked

HEAD = b"POST /echo/x HTTP/1.1\r\nHost: localhost\r\n"
CHUNKED = HEAD + b"Transfer-Encoding: chunked\r\n\r\n"


class EchoSocket(WebSocket):
    async def handshake(self, request):
        self.accept(request)

    async def on_message(self, text):
        await asyncio.sleep(float(text))
        self.write_now(text_frame(text.encode()))


class Echo(WebService):
    def http_routes(self):
        sockets = self.websocket_route(lambda raw, peer: EchoSocket(self, raw, peer))
        return {"/echo/*": http_route(self.core, self.echo), "/socket": sockets}

    async def echo(self, call):
        if not (call.is_local_program or call.has_bearer("key")):
            return Response(401)
        return Response(200, (await call.body(100)).decode().encode())


@contextlib.asynccontextmanager
async def serving(*settings):
    broker = Broker(load(None, {}, settings), listen="ws://127.0.0.1:0")
    broker._core.services.insert(-1, Echo(broker._core, "echo", 100))
    async with broker:
        yield int(broker.addresses[0].rpartition(":")[2])
    assert broker._core.budget.used == 0


@run_async
async def test_one_connection_carries_several_requests():
    def post(port):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
            for body in (b"abc", iter([b"a", b"bc"]), b"abc"):
                connection.request("POST", "/echo/", body)
                reply = connection.getresponse()
                assert (reply.read(), reply.will_close) == (b"abc", False)

    async with serving() as port:
        await asyncio.to_thread(post, port)


@run_async
async def test_statuses():
    cases = {
        (HEAD + b"Content-Length: 1\r\n\r\nx") * 2: [200, 200],
        (HEAD + b"Connection: close\r\n\r\n") * 2: [200],
        HEAD + b"Expect: 100-continue\r\nContent-Length: 1\r\n\r\nx": [100, 200],
        HEAD + b"Expect: 100-continue\r\nContent-Length: 101\r\n\r\n": [413],
        HEAD + b"Content-Length: 5\r\n\r\nx": [400],
        HEAD + b"Content-Length: 1\r\n\r\n\xff": [500],
        HEAD + b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n": [400],
        CHUNKED + b"1\r\nx\r\n64\r\n": [413],
        CHUNKED + b"-1\r\n": [400],
        CHUNKED + b"1\r\nxx\r\n0\r\n\r\n": [400],
        CHUNKED + b"0\r\n" + b"a: b\r\n" * 5000: [413],
        HEAD + b"Origin: http://localhost\r\n\r\n": [401],
        HEAD.replace(b"localhost", b"other.example") + b"\r\n": [401],
        HEAD + b"Via: proxy\r\nAuthorization: Bearer key\r\n\r\n": [200],
        HEAD + b"Via: proxy\r\nAuthorization: Bearer \xff\r\n\r\n": [401],
        HEAD + b"Via: proxy\r\nContent-Length: 42\r\n\r\n" + HEAD + b"\r\n": [401],
    }
    async with serving() as port:
        for request, expected in cases.items():
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(request)
            writer.write_eof()
            assert list(map(int, re.findall(rb"HTTP/1.1 (\d+)", await reader.read()))) == expected, request
            writer.close()


@run_async
async def test_a_slow_body_times_out():
    async with serving("limits.partial_packet_timeout=0.05") as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(CHUNKED + b"5\r\nab")
        assert (await reader.read()).startswith(b"HTTP/1.1 408")
        writer.close()


def test_a_chunked_body_may_be_split_anywhere():
    data = b"2;name=value\r\nab\r\nA\r\n01234\r\n789\r\n0\r\nTrailer: x\r\n\r\n"
    for cut in range(len(data)):
        reader = BodyReader(parse_head(CHUNKED[:-4]), 12)
        assert reader.feed(data[:cut]) is None
        assert (reader.feed(data[cut:] + b"next"), reader.rest) == (b"ab01234\r\n789", b"next")


@pytest.mark.parametrize(
    ("last", "code"), [(masked(2, b"0"), 1003), (masked(1, b"x"), 1011)], ids=["binary", "error"]
)
@run_async
async def test_messages_wait_for_the_previous_handler(last, code):
    async with serving() as port:
        client = await ClientSocket.connect(f"ws://127.0.0.1:{port}/socket")
        for text in ("0.02", "0.01", "0"):
            client.send(text)
            await asyncio.sleep(0.001)
        client.writer.write(last)
        assert [await client.receive() for _ in range(3)] == ["0.02", "0.01", "0"]
        with pytest.raises(ConnectionClosed, match=str(code)):
            await client.receive()


@given(st.lists(st.tuples(st.sampled_from([1, 1, 1, 2, 9]), st.integers(0, 300))), st.integers(1, 999))
def test_feed_text_agrees_with_feed(frames, step):
    data = b"".join(masked(opcode, b"x" * size) for opcode, size in frames)
    fast = FrameReader(280)
    plain = FrameReader(280)
    for at in range(0, len(data), step):
        piece = data[at : at + step]
        assert [
            Text(each, True) if isinstance(each, bytes) else each for each in fast.feed_text(piece)
        ] == plain.feed(piece)

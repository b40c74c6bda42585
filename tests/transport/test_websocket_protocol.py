"""A WebSocket client and server that exchange frames without I/O."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.transport.frames import Binary, Close, Opcode, Ping, Pong, Text
from broker.transport.websocket_protocol import WebSocketProtocol


def make_client(maximum=1000):
    return WebSocketProtocol(maximum, make_mask=lambda: b"mask")


def answer(protocol, data):
    return b"".join(map(protocol.receive_event, protocol.feed(data)))


@pytest.fixture(params=["client begins", "server begins"])
def ends(request):
    pair = make_client(), WebSocketProtocol(1000)
    return pair if request.param == "client begins" else pair[::-1]


def test_ping_is_answered_until_close_is_sent(ends):
    near, far = ends
    ping = near.send_frame(Opcode.PING, b"hi")
    assert near.feed(answer(far, ping)) == [Pong(b"hi")]
    far.send_close()
    assert far.receive_event(Ping(b"hi")) == b""


def test_each_end_sends_one_close_frame(ends):
    near, far = ends
    echo = answer(far, near.send_close(1001, "bye"))
    assert (far.ending, far.is_finished, near.is_finished) == (Close(1001, "bye"), True, False)
    assert answer(near, echo) == b""
    assert (near.ending, near.is_finished) == (Close(1001, ""), True)
    assert near.send_close() == far.send_frame(Opcode.TEXT, b"late") == b""


def test_wrong_masking_finishes_the_connection(ends):
    near, far = ends
    (close,) = far.feed(answer(near, near.send_frame(Opcode.TEXT, b"x")))
    assert (close.code, near.is_finished) == (1002, True)


@pytest.mark.parametrize(("refused", "opcode"), [(Text, Opcode.TEXT), (Binary, Opcode.BINARY)])
def test_refused_message_type_waits_for_the_peers_close(refused, opcode):
    client = make_client()
    server = WebSocketProtocol(1000, refused_type=refused)
    assert not server.is_message(refused(b"x", True))
    close = answer(server, client.send_frame(opcode, b"x"))
    assert not server.is_finished
    answer(server, answer(client, close))
    assert (server.is_finished, server.ending.code) == (True, 1003)


def test_oversized_message_names_the_setting():
    client = make_client()
    close = answer(WebSocketProtocol(3, "a.limit"), client.send_frame(Opcode.TEXT, b"four"))
    assert client.feed(close) == [Close(1009, "a message of more than 3 bytes (a.limit)")]


@given(st.sampled_from([0, 1, 125, 126, 65535, 65536]), st.integers(0, 12))
def test_client_reads_a_frame_that_is_split_anywhere(size, cut):
    frame = WebSocketProtocol(0).send_frame(Opcode.TEXT, b"x" * size)
    client = make_client(size)
    events = client.feed(frame[:cut]) + client.feed(frame[cut:])
    assert b"".join(event.data for event in events) == b"x" * size
    assert [event.end for event in events] == [False] * (len(events) - 1) + [True]

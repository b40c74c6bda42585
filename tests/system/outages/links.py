"""The clients of a site, and the links that keep their addresses across restarts."""

import asyncio
import itertools
from contextlib import closing, suppress
from functools import partial

from tests.conformance import wire

WINDOW = 20  # unanswered requests, as in paho
UNDECIDED = (0x83, 0x97)
DUP = 0x08


async def read_packets(reader):
    buffer = b""
    while data := await reader.read(1 << 16):
        buffer += data
        while parts := wire.split(buffer):
            packet, buffer = parts
            yield packet


class Link:
    """Forwards to the port `target`, if there is one. With a *gate*, each PUBLISH waits for that event."""

    def __init__(self, spawn, gate=None):
        self.target = None
        self.is_down = False
        self.flowing = asyncio.Event()  # while this is clear, the link is silent
        self.flowing.set()
        self._spawn = spawn
        self._gate = gate
        self._writers = set()

    async def open(self):
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        self.url = f"tcp://127.0.0.1:{self.port}"
        return self

    def cut(self):
        while self._writers:
            self._writers.pop().transport.abort()

    def close(self):
        self.target = None
        self._server.close()
        self.cut()

    def _accept(self, reader, writer):
        if self.target is None or self.is_down:
            writer.close()
        else:
            self._writers.add(writer)
            self._spawn(self._serve(reader, writer, self.target))

    async def _serve(self, reader, writer, target):
        with closing(writer), suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", target)
            self._writers.add(far_writer)
            await asyncio.gather(self._pump(reader, far_writer), self._pump(far_reader, writer))

    async def _pump(self, reader, writer):
        with closing(writer), suppress(OSError):
            while self._gate is None and (data := await reader.read(1 << 16)):
                await self.flowing.wait()
                writer.write(data)
            async for packet in read_packets(reader):
                await self.flowing.wait()
                if packet[0] >> 4 == 3:
                    await self._gate.wait()
                if not writer.is_closing():
                    writer.write(packet)
            await self.flowing.wait()


class Client:
    """Reconnects, and repeats the requests that have no answer. An error in *work* ends the connection."""

    def __init__(
        self, link, name, topic_filter=None, work=None, *, retry_seconds, version=5, qos=1, is_clean=False
    ):
        self.link = link
        self.name = name
        self.is_subscribed = False
        self.has_answer = asyncio.Event()  # set at each answer, also in the middle of a QoS 2 exchange
        self._topic_filter = topic_filter
        self._work = work
        self._retry_seconds = retry_seconds
        self._version = version
        self._qos = qos
        self._is_clean = is_clean
        self._writer = None
        self._window = asyncio.Semaphore(WINDOW)
        self._unanswered = {}  # the packet to repeat, by its identifier
        self._answers = {}
        self._unreleased = set()  # the identifiers of finished QoS 2 messages
        self._packet_ids = itertools.cycle(range(1, 1 << 16))

    async def run(self):
        first, longest = self._retry_seconds
        pause = first
        clock = asyncio.get_running_loop().time
        while True:
            began = clock()
            with suppress(OSError):
                reader, writer = await asyncio.open_connection("127.0.0.1", self.link.port)
                with closing(writer):
                    await self._serve(reader, writer)
            pause = first if clock() - began > longest else min(2 * pause, longest)
            await asyncio.sleep(pause)

    async def send(self, topic_name, payload, *, qos=1, **fields):
        """Return the reason code of the answer, or None at QoS 0."""
        encode = partial(wire.publish, topic_name, payload, qos=qos, version=self._version, **fields)
        if qos:
            return await self._request(encode)
        return self._write(encode())

    async def publish(self, topic_name, payload, retain):
        """Repeat the message until the broker has decided. Return True if it was accepted."""
        return await self._insist(partial(self.send, topic_name, payload, retain=retain))

    async def _serve(self, reader, writer):
        session = {"session_expiry_interval": 0 if self._is_clean else 86400}
        writer.write(
            wire.connect(
                self.name, version=self._version, clean_start=False, user_name=self.name, properties=session
            )
        )
        inbox = asyncio.Queue()
        tasks = []
        try:
            async for raw in read_packets(reader):
                packet = wire.parse(raw, self._version)
                assert tasks or packet.name == "CONNACK", f"{packet} came before CONNACK"
                if packet.name == "CONNACK" and not packet.reason_code:
                    self._resume(writer, packet.session_present)
                    tasks = list(map(asyncio.create_task, (self._subscribe(), self._work_off(inbox, writer))))
                elif packet.name == "PUBLISH":
                    inbox.put_nowait(packet)
                elif packet.name == "PUBREL":
                    self._unreleased.discard(packet.packet_id)
                    self._write(wire.pubcomp(packet.packet_id, version=self._version))
                elif packet.packet_id in self._answers:
                    self._take_answer(packet)
        finally:
            self._writer = None
            for task in tasks:
                task.cancel()

    def _resume(self, writer, has_session):
        self._writer = writer
        if not has_session:
            self.is_subscribed = False
            self._unreleased.clear()
        for packet in self._unanswered.values():
            is_publish = packet[0] >> 4 == 3
            writer.write(bytes([packet[0] | DUP * is_publish]) + packet[1:])

    def _take_answer(self, packet):
        code = max([packet.reason_code or 0, *packet.reason_codes])
        answer = self._answers[packet.packet_id]
        self.has_answer.set()
        if packet.name == "PUBREC" and code < 0x80:
            self._unanswered[packet.packet_id] = wire.pubrel(packet.packet_id, version=self._version)
            self._write(self._unanswered[packet.packet_id])
        elif not answer.done():
            answer.set_result(0 if packet.name == "PUBCOMP" else code)  # a repeated PUBREL gets 0x92

    async def _work_off(self, inbox, writer):
        while True:
            packet = await inbox.get()
            if packet.packet_id not in self._unreleased:
                try:
                    await self._work(packet.payload)
                except Exception:
                    return writer.close()
            if packet.qos == 1:
                writer.write(wire.puback(packet.packet_id, version=self._version))
            elif packet.qos == 2:
                self._unreleased.add(packet.packet_id)
                writer.write(wire.pubrec(packet.packet_id, version=self._version))

    async def _subscribe(self):
        def encode(packet_id):
            return wire.subscribe(packet_id, (self._topic_filter, self._qos), version=self._version)

        if self._topic_filter and not self.is_subscribed:
            self.is_subscribed = await self._insist(partial(self._request, encode))

    async def _insist(self, request):
        while (code := await request()) in UNDECIDED:
            await asyncio.sleep(self._retry_seconds[0])
        return code < 0x80

    async def _request(self, encode):
        async with self._window:
            packet_id = next(self._packet_ids)
            self._unanswered[packet_id] = encode(packet_id=packet_id)
            self._answers[packet_id] = asyncio.Future()
            self._write(self._unanswered[packet_id])
            try:
                return await self._answers[packet_id]
            finally:
                del self._unanswered[packet_id], self._answers[packet_id]

    def _write(self, packet):
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(packet)

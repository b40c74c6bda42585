"""Many devices that connect at the same moment."""

import asyncio
import contextlib
import resource
import socket

from tests.conformance import wire

CONNACK_SECONDS = 30  # as in MQTT.js
MAX_ATTEMPTS = 10


@contextlib.contextmanager
def connect_fleet(node, count, has_wills, session_present=False):
    """Keep *count* persistent MQTT 3.1.1 devices connected. Each tries again if it gets no CONNACK."""
    address = ("127.0.0.1", node.port())

    async def connect(number):
        loop = asyncio.get_running_loop()
        will = wire.Will(f"status/{number}", b"offline", qos=1, retain=True) if has_wills else None
        for _ in range(MAX_ATTEMPTS):
            stream = cleanup.enter_context(socket.socket())
            stream.setblocking(False)
            with contextlib.suppress(OSError):
                async with asyncio.timeout(CONNACK_SECONDS):
                    async with dialling:
                        await loop.sock_connect(stream, address)
                    stream.send(wire.connect(f"device{number}", version=4, clean_start=False, will=will))
                    connack = await loop.sock_recv(stream, 4)
                if connack[3:] == b"\0":
                    assert connack[2] or not session_present, f"device {number} has lost its session"
                    return
            stream.close()
            await asyncio.sleep(1)
        raise AssertionError(f"device {number} cannot connect")

    async def connect_all():
        await asyncio.gather(*map(connect, range(count)))

    dialling = asyncio.Semaphore(64)  # a full listen queue would add the kernel's delays
    with contextlib.ExitStack() as cleanup:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, count + 1024), hard))
        cleanup.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        asyncio.run(connect_all())
        yield

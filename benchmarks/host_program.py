"""A program that embeds a broker, and times its own sockets, timers and threads. For host_latency.py.

    python benchmarks/host_program.py URL RESULT

Each line of RESULT has the kind of event, its `time.monotonic` and the seconds that it waited for the loop.
"""

from __future__ import annotations

import asyncio
import os
import random
import socket
import sys
import threading
import time
from collections.abc import Callable
from functools import partial

from broker import Broker, HookBase


def pause() -> float:
    return random.uniform(0.01, 0.03)


def send_times(send: Callable[[float], object]) -> None:
    while True:
        time.sleep(pause())
        send(time.monotonic())


class Probes(HookBase):
    def __init__(self, inbox: socket.socket, result: int) -> None:
        self._inbox = inbox
        self._result = result

    async def init(self, broker: Broker) -> None:
        loop = asyncio.get_running_loop()
        loop.add_reader(self._inbox, lambda: self._record("socket", float(self._inbox.recv(64))))
        call = partial(loop.call_soon_threadsafe, self._record, "thread")
        threading.Thread(target=send_times, args=(call,), daemon=True).start()
        self._on_timer(loop.time())

    def _on_timer(self, due: float) -> None:
        self._record("timer", due)
        due = time.monotonic() + pause()
        asyncio.get_running_loop().call_at(due, self._on_timer, due)

    def _record(self, kind: str, due: float) -> None:
        os.write(self._result, f"{kind} {due} {time.monotonic() - due}\n".encode())


def main() -> None:
    inbox, outbox = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if not os.fork():  # the socket's peer must not share the GIL; it ends when a send fails
        inbox.close()
        send_times(lambda now: outbox.send(str(now).encode()))
    with open(sys.argv[2], "wb") as result:
        Broker(listen=sys.argv[1], hooks=[Probes(inbox, result.fileno())]).run()


if __name__ == "__main__":
    main()

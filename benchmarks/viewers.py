"""Measure a broker's memory while persistent sessions leave after the first of many retained messages.

    python -m benchmarks.viewers [--viewers 200] [--hook]

Before each viewer, 100 topics get a new picture of 200 kB. With --hook, `get_retained` provides 10,000 values
of 100 bytes instead. The budget is 128 MiB, and each viewer is a mosquitto_sub.
"""

from __future__ import annotations

import argparse
import asyncio
from urllib.parse import urlsplit

from broker import Broker, Capacity, Config, HookBase, Message

BUDGET_MIB = 128


def peak_kilobytes() -> int:
    """`ru_maxrss` would include the memory of the process that started this one."""
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmHWM:"))


class Storage(HookBase):
    async def store_retained(self, message: Message) -> None:
        pass

    async def get_retained(self, topic_filter: str) -> list[Message]:
        return [Message(f"cam/{number}", b"%100d" % number) for number in range(10_000)]


def peak_mib() -> int:
    return peak_kilobytes() // 1024


async def measure(viewers: int, has_hook: bool) -> None:
    config = Config(capacity=Capacity(maximum_bytes=BUDGET_MIB << 20))
    async with Broker(config, listen="tcp://127.0.0.1:0", hooks=[Storage()] if has_hook else []) as broker:
        port = urlsplit(broker.addresses[0]).port
        print(f"| Viewers | Peak resident MiB |\n| --- | --- |\n| 0 | {peak_mib()} |")
        for viewer in range(1, viewers + 1):
            for camera in range(0 if has_hook else 100):
                await broker.publish(f"cam/{camera}", b"%10d" % viewer * 20_000, retain=True)
            command = f"mosquitto_sub -h 127.0.0.1 -p {port} -c -i viewer-{viewer} -t cam/# -C 1 -W 60"
            process = await asyncio.create_subprocess_exec(
                *command.split(), stdout=asyncio.subprocess.DEVNULL
            )
            if await process.wait():
                raise SystemExit(f"viewer {viewer} got no message")
            if viewer in (1, 20, 100, viewers):
                print(f"| {viewer} | {peak_mib()} |", flush=True)
            if peak_mib() > 4 * BUDGET_MIB:
                raise SystemExit(f"{peak_mib()} MiB after {viewer} viewers is far above the budget")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--viewers", type=int, default=200)
    parser.add_argument("--hook", action="store_true")
    args = parser.parse_args()
    asyncio.run(measure(args.viewers, args.hook))

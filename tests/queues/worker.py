"""A worker process: `python worker.py FILE ADDRESS...`. It records the start and end of each job."""

import asyncio
import os
import sys
import time

from broker import RemoteQueues


async def main(path, *addresses):
    with open(path, "a", buffering=1) as record:
        async with RemoteQueues(addresses) as queues:
            async for job in queues.subscribe("worker", "jobs", group="workers"):
                name, seconds = job.message.payload.decode().split()
                record.write(f"start {name} {os.getpid()} {time.time()}\n")
                if name == "poison":
                    os._exit(1)
                time.sleep(float(seconds))
                record.write(f"end {name} {os.getpid()} {time.time()}\n")
                await job.ack()


asyncio.run(main(*sys.argv[1:]))

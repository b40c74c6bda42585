"""Two workers share a queue of jobs. A job that fails goes to the dead-letter queue.

MQTT clients can add jobs on `$queue/jobs`, or join the workers on `$share/workers/$queue/jobs`.
Pass `store="jobs.db"` to Broker to keep the jobs and the workers' progress across restarts.
"""

import asyncio

from broker import Broker


async def work(broker: Broker, name: str) -> None:
    async with broker.queues.subscribe(name, "jobs", group="workers", in_flight=1) as jobs:
        async for job in jobs:
            await asyncio.sleep(0.01)  # stands for the real work
            try:
                print(f"{name} finished job {job.index}: {int(job.message.payload) ** 2}")
            except ValueError:
                await job.reject(requeue=False)
            else:
                await job.ack()


async def main() -> None:
    async with Broker(listen="tcp://127.0.0.1:0") as broker:
        await broker.queues.register("$share/workers", persistent=True)
        for payload in ("2", "3", "4", "five"):
            await broker.queues.publish("producer", "jobs", payload)
        workers = [asyncio.create_task(work(broker, name)) for name in ("worker-1", "worker-2")]
        async with broker.queues.subscribe("supervisor", "jobs.dead") as failures:
            failed = await anext(failures)
            print("failed:", failed.message.payload.decode())
            await failed.ack()
    await asyncio.gather(*workers)  # their loops end when the broker stops


if __name__ == "__main__":
    asyncio.run(main())

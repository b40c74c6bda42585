"""A group of queue workers as the manual writes them, in a thread of their own."""

import asyncio

from broker import RemoteQueues
from tests.conformance.server import LoopThread


class Workers:
    """Each worker gets all *nodes*, and begins with a different one."""

    def __init__(self, nodes, queue, cleanup):
        self.payloads = set()
        self._thread = LoopThread()
        self._tasks = self._thread.run(self._start(nodes, queue))
        cleanup.callback(self._thread.stop)
        cleanup.callback(lambda: self._thread.run(self._stop(), 60))

    async def _start(self, nodes, queue):
        urls = [node.url() for node in nodes]
        work = [self._work(urls[index:] + urls[:index], nodes[0].login, queue) for index in range(len(urls))]
        return [asyncio.create_task(each) for each in work]

    async def _work(self, urls, login, queue):
        async with RemoteQueues(urls, **login) as queues:
            async for job in queues.subscribe("worker", queue, group="workers"):
                self.payloads.add(job.message.payload)
                await job.ack()

    async def _stop(self):
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)

    def errors(self):
        """Return the exceptions with which workers have ended."""
        return [task.exception() for task in self._tasks if task.done()]

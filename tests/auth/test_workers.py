"""The threads that check passwords end with the broker."""

import asyncio
import threading

from broker.auth.workers import Workers
from tests.support.peer import run_async
from tests.support.waiting import until


@run_async
async def test_check_that_waits_during_the_stop_leaves_no_thread():
    workers = Workers("auth", 1)
    checks = asyncio.gather(*(workers.run(threading.current_thread) for _ in range(3)))
    await asyncio.sleep(0)
    workers.stop()
    threads = await checks
    await until(lambda: not any(thread.is_alive() for thread in threads))

"""Lets a program start subprocesses on the broker's event loop, whichever event loop policy it has set."""

import asyncio
import sys
import threading
from contextlib import suppress
from typing import Any


class SubprocessLoop(asyncio.SelectorEventLoop):
    """A loop that waits for its subprocesses itself if the policy has no child watcher.

    Before Python 3.14, asyncio asks the policy for a watcher, and uvloop's policy raises NotImplementedError.
    """

    if sys.platform != "win32" and sys.version_info < (3, 14):

        async def _make_subprocess_transport(self, *args: Any, **options: Any) -> Any:
            with suppress(NotImplementedError):  # raised before the process is started
                return await super()._make_subprocess_transport(*args, **options)  # type: ignore[misc]
            connected = self.create_future()
            transport_type = vars(asyncio.unix_events)["_UnixSubprocessTransport"]
            transport = transport_type(self, *args, waiter=connected, **options)
            threading.Thread(target=self._report_exit, args=(transport,), daemon=True).start()
            try:
                await connected
            except (Exception, asyncio.CancelledError):
                transport.close()
                await transport._wait()
                raise
            return transport

        def _report_exit(self, transport: Any) -> None:
            status = transport.get_extra_info("subprocess").wait()
            with suppress(RuntimeError):  # the loop is closed
                self.call_soon_threadsafe(transport._process_exited, status)

"""Serves a web application that has the broker mounted."""

import asyncio
import contextlib
import socket

import uvicorn
from fastapi import FastAPI

from tests.support.waiting import until


@contextlib.asynccontextmanager
async def serving(app):
    """Run uvicorn in this event loop, and yield the URL of the mount."""
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, timeout_graceful_shutdown=5))
    with socket.create_server(("127.0.0.1", 0)) as sock:
        task = asyncio.create_task(server.serve([sock]))
        try:
            await until(lambda: server.started or task.done())
            yield f"ws://127.0.0.1:{sock.getsockname()[1]}/mqtt/"
        finally:
            server.should_exit = True
            await task


def mounted(broker):
    app = FastAPI()
    app.mount("/mqtt", broker.asgi_app)
    return app

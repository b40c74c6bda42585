"""Runs the Action Cable clients from npm."""

import asyncio
import json
from collections import defaultdict
from contextlib import asynccontextmanager
from pathlib import Path

from tests.cable.support import pubsub
from tests.support.tools import require, require_tool
from tests.support.waiting import until

SCRIPTS = Path(__file__).parents[1] / "system/end_to_end" / "js"


class Script:
    def __init__(self, process):
        self.process = process
        self.events = defaultdict(list)

    async def read(self):
        async for line in self.process.stdout:
            event, value = json.loads(line)
            self.events[event].append(value)

    def send(self, *command):
        self.process.stdin.write(json.dumps(command).encode() + b"\n")

    async def wait(self, event, count=1):
        await until(lambda: len(self.events[event]) >= count or self.process.returncode)
        assert len(self.events[event]) >= count
        return self.events[event]


@asynccontextmanager
async def node(*arguments):
    program = require_tool("node", install="nodejs")
    require((SCRIPTS / "node_modules" / "@anycable").is_dir(), "npm, then run tests/install.sh")
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(program, *arguments, cwd=SCRIPTS, stdin=pipe, stdout=pipe)
    script = Script(process)
    reading = asyncio.create_task(script.read())
    try:
        yield script
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
        await reading


@asynccontextmanager
async def subscriber(library, url, identifier=None):
    async with node("cable_client.mjs", library, url, identifier or pubsub()) as client:
        await client.wait("subscribed")
        yield client

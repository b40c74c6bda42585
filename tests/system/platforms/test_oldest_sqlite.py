"""The store on the oldest SQLite that the manual names."""

import os
import subprocess
import sys

from tests.support.process import ROOT
from tests.support.tools import require

LIBRARY = ROOT / "build/sqlite/lib/libsqlite3.so.0"
OWN_LIBRARY = r"""
import re, sqlite3
print(*re.findall(r"/\S*/libsqlite3\S*", open("/proc/self/maps").read()))
"""
PROGRAM = """
import asyncio, sqlite3, sys
from broker import Broker
from broker.cli.main import main
from broker.packet.packets import Publish
from tests.support.peer import Peer

path = sys.argv[1]

async def use(store, is_first):
    async with Broker(listen="memory:", store=store) as broker:
        peer = Peer(broker)
        await peer.connect("reader", clean_start=False, properties={"session_expiry_interval": 3600})
        if is_first:
            await peer.subscribe("t", qos=1)
            await broker.publish("t", "kept", qos=1)
            await broker.publish("$queue/jobs", "job", qos=1)
        else:
            jobs = await broker.queues.describe("jobs")
            print((await peer.expect(Publish)).payload.decode(), jobs.newest)

print(sqlite3.sqlite_version)
asyncio.run(use(path, True))
assert main(["store", "verify", path]) == main(["store", "backup", path, path + ".copy"]) == 0
asyncio.run(use(path + ".copy", False))
"""


def test_store_is_created_checked_and_copied(tmp_path):
    require(LIBRARY.exists(), "micromamba, then run tests/install.sh")
    assert "SQLite 3.32 or later" in (ROOT / "docs/operations/durability.md").read_text()
    # Python's own library follows, for the functions that its module links to but the broker never calls.
    own = subprocess.check_output([sys.executable, "-c", OWN_LIBRARY], text=True).split()[:1]
    environ = os.environ | {"LD_PRELOAD": " ".join([str(LIBRARY), *own])}
    command = [sys.executable, "-c", PROGRAM, tmp_path / "db"]
    lines = subprocess.check_output(command, env=environ, cwd=ROOT, text=True).splitlines()
    assert (lines[0], lines[-1]) == ("3.32.3", "kept 1")

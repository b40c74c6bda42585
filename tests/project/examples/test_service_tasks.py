"""Run the guides' programs for firmware, slow consumers, quotas and host names."""

import hashlib
import os
import random
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from datetime import date

import aiomqtt
import pytest
from paho.mqtt import publish

from broker import Broker
from tests.app.support import ANY_PORT, device
from tests.project.examples.test_embedding_guide import wait_for_port
from tests.project.examples.test_python_guides import ProgramReader
from tests.project.manual import ROOT, blocks, blocks_under
from tests.support.peer import run_async
from tests.support.ports import free_port
from tests.support.waiting import wait_until

GUIDES = ROOT / "docs/python"
UPDATES, FETCH = blocks(GUIDES / "files.md", "python")
[DISPLAY] = blocks_under(
    GUIDES / "handlers-in-production.md", "Let a slow consumer skip to the newest value", "python"
)
[QUOTA] = blocks_under(GUIDES / "hooks.md", "Give each device a quota of messages", "python")
[OLD_NAME] = blocks_under(GUIDES / "hooks.md", "Find the host name that a client connected to", "python")
[WEB_LOGIN] = blocks_under(GUIDES / "embedding.md", "Use FastAPI or another ASGI framework", "python")


@contextmanager
def running(program, port, folder):
    """Yield the process, and kill it afterwards."""
    command = [sys.executable, "-uc", program.replace("1883", str(port))]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            if "Broker(" in program:
                wait_for_port(port, process, process.stdout.read)
            yield process
        finally:
            process.kill()


def test_programs_pass_strict_mypy(tmp_path):
    for number, program in enumerate([UPDATES, FETCH, DISPLAY, QUOTA, OLD_NAME, WEB_LOGIN]):
        (tmp_path / f"program_{number}.py").write_text(program)
    command = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", "."]
    environment = os.environ | {"MYPYPATH": str(ROOT), "MYPY_CACHE_DIR": str(ROOT / ".mypy_cache/strict")}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout


def test_firmware_guide(tmp_path):
    with ExitStack() as cleanup:
        ProgramReader(tmp_path, cleanup).follow(GUIDES / "files.md")


def write_firmware(folder, size):
    """Return the content, and the file in which the device collects it."""
    content = random.Random(size).randbytes(size)
    (folder / "firmware.bin").write_bytes(content)
    return content, folder / f"{hashlib.sha256(content).hexdigest()}.bin"


def stall_at(offset):
    """Return a server that leaves the requests from *offset* on unanswered."""
    return UPDATES.replace("if digest == DIGEST:", f"if digest == DIGEST and offset < {offset}:")


def test_firmware_resumes_after_a_reboot_and_a_lost_link(tmp_path):
    port = free_port()
    content, part = write_firmware(tmp_path, 50_000)
    with running(stall_at(8192), port, tmp_path), running(FETCH, port, tmp_path):
        wait_until(lambda: part.exists() and part.stat().st_size == 8192, "the transfer has not begun")
    never_again = "if digest == DIGEST and offset >= 8192"
    with ExitStack() as first_server:
        first_server.enter_context(
            running(stall_at(20_480).replace("if digest == DIGEST", never_again), port, tmp_path)
        )
        with running(FETCH, port, tmp_path) as fetch:
            wait_until(lambda: part.stat().st_size == 20_480, "the transfer has not resumed")
            first_server.close()
            with running(UPDATES.replace("if digest == DIGEST", never_again), port, tmp_path):
                assert fetch.stdout.readline() == "received 50000 bytes\n"
    assert part.read_bytes() == content


@pytest.mark.parametrize("damage", [b"wrong", bytes(20_000)], ids=["wrong", "too long"])
def test_damaged_firmware_is_fetched_again(tmp_path, damage):
    port = free_port()
    content, part = write_firmware(tmp_path, 8192)
    part.write_bytes(damage)
    with running(UPDATES, port, tmp_path), running(FETCH, port, tmp_path) as fetch:
        assert fetch.stdout.readline() == "received 8192 bytes\n"
    assert part.read_bytes() == content


def test_slow_consumer_skips_to_the_newest_value_of_each_topic(tmp_path):
    port = free_port()
    with running(DISPLAY, port, tmp_path) as display:
        readings = [(f"sensors/{name}", value, 1, False) for value in range(200) for name in "ab"]
        publish.multiple(readings, hostname="127.0.0.1", port=port)
        lines = []
        while not {"sensors/a 199.0\n", "sensors/b 199.0\n"} <= set(lines):
            lines.append(display.stdout.readline())
            assert lines[-1] and len(lines) < 100
        publish.single("sensors/c", 1, qos=1, hostname="127.0.0.1", port=port)
        assert display.stdout.readline() == "sensors/c 1.0\n"  # no older value was still waiting


def define(program, name):
    names = {}
    exec(program, names)
    return names[name]


@pytest.mark.parametrize("protocol", [aiomqtt.ProtocolVersion.V5, aiomqtt.ProtocolVersion.V311])
@run_async
async def test_quota_counts_each_device_for_a_day(protocol):
    quota = define(QUOTA, "DailyQuota")(limit=2)
    broker = Broker(listen=ANY_PORT, hooks=[quota])
    broker.login(lambda user_name: True)

    async def send(user_name, *topics):
        async with device(broker, protocol, username=user_name) as client:  # with a new ID each time
            for topic in topics:
                await client.publish(topic, user_name, qos=1)

    async with broker, broker.subscribe("#") as messages:
        await send("ann", "readings/1", "readings/2", "readings/3", "alarm")
        await send("ann", "readings/4")
        await send("bob", "readings/5")
        quota.day = date(2000, 1, 1)
        await send("ann", "readings/6")
    topics = [message.topic async for message in messages]
    assert topics == ["readings/1", "readings/2", "alarm", "readings/5", "readings/6"]


@run_async
async def test_hook_lists_the_devices_with_the_old_host_name(capsys):
    broker = Broker(listen="ws://127.0.0.1:0/mqtt", hooks=[define(OLD_NAME, "OldName")()])
    broker.login(lambda: True)
    async with broker:
        port = int(broker.addresses[0].rpartition(":")[2].partition("/")[0])
        for name in ("new", "old"):
            options = {"transport": "websockets", "websocket_path": "/mqtt"}
            options["websocket_headers"] = {"Host": f"{name}.example.com"}
            async with aiomqtt.Client(
                "127.0.0.1", port, identifier=name, username="u", password="p", **options
            ) as client:
                await client.publish("t", qos=1)
    assert capsys.readouterr().out == "old still uses the old name\n"

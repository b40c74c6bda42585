"""The library, the daemon, the store and the message log on macOS and Windows.

See docs/reference/platforms.md.
"""

import base64
import contextlib
import json
import re
import signal
import zlib
from pathlib import Path

import pytest
import trustme
from paho.mqtt import publish, subscribe

from tests.message_log.files import closed_segments, open_lines
from tests.support.ports import free_port
from tests.system.platforms import pythons

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("platforms")]

STORE = "state ë #1/broker.db"
PAYLOADS = [b"\r\n\x1a\n%d" % number for number in range(50)] + [bytes(range(256)) * 2000]
SESSION = {"hostname": "127.0.0.1", "client_id": "reader", "clean_session": False, "qos": 1}


@pytest.fixture(scope="module", params=["macos", pytest.param("windows", marks=pytest.mark.full)])
def python(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp(request.param)
    if request.param == "macos":
        yield pythons.simulated_macos(folder)
    else:
        with pythons.windows(folder) as windows:
            yield windows


@pytest.fixture(autouse=True)
def working_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def daemon_command(*settings, listen="tcp://127.0.0.1:0"):
    return ["-m", "broker", "--listen", listen, *(f"--set={setting}" for setting in settings)]


def listening_port(process):
    line = process.stdout.readline()
    assert line, process.stderr.read()
    return int(re.search(r"127\.0\.0\.1:(\d+)", line)[1])


def interrupt(process):
    """Press Ctrl-C, expect a clean exit, and return what the process wrote."""
    process.send_signal(signal.SIGINT)
    output = "".join(process.communicate(timeout=pythons.TIMEOUT_SECONDS))
    if str(process.args[1]).endswith(".exe"):
        # Wine fails one of two concurrent sends on a socket, and Ctrl-C causes two in any busy asyncio loop.
        output = re.sub(
            r"(?s)Exception ignored when trying to send to the signal wakeup fd.*?\n\w*Error: ", "", output
        )
    assert process.returncode == 0 and "Traceback" not in output and "ERROR" not in output, output
    return output


@contextlib.contextmanager
def daemon(python, *settings, **options):
    with python.start(*daemon_command(*settings, **options)) as process:
        yield process, listening_port(process)


def logged_payloads():
    for path, segment in closed_segments(Path("log"), "messages"):
        lines = list(open_lines(path))
        assert zlib.crc32(b"".join(lines)) == segment.crc
        yield from (base64.b64decode(json.loads(line)["p"]) for line in lines)


@pytest.mark.parametrize("compress", ["true", "false"])
def test_acknowledged_messages_survive_a_kill(python, compress):
    settings = [f"store.path={STORE}", "store.fsync=always"]
    settings += ["message_log.path=log", "message_log.fsync=ack", f"message_log.compress={compress}"]
    address = f"tcp://127.0.0.1:{free_port()}"
    with daemon(python, *settings, listen=address) as (process, port):
        publish.single("first", "retained", qos=0, retain=True, hostname="127.0.0.1", port=port)
        subscribe.simple(["first", "jobs"], port=port, **SESSION)
        publish.multiple([("jobs", payload, 1) for payload in PAYLOADS], "127.0.0.1", port)
        process.kill()
    with daemon(python, *settings, listen=address) as (process, port):
        received = subscribe.simple("jobs", msg_count=len(PAYLOADS), port=port, **SESSION)
        assert [message.payload for message in received] == PAYLOADS
        assert subscribe.simple("first", hostname="127.0.0.1", port=port).payload == b"retained"
        publish.single("last", "last", qos=2, hostname="127.0.0.1", port=port)
        interrupt(process)
    assert list(logged_payloads()) == [b"retained", *PAYLOADS, b"last"]
    assert not list(Path("log").glob("v1/open/*/*"))


def test_store_commands(python):
    def store(*arguments, status=0):
        return python.run("-m", "broker", "store", *arguments, status=status)

    with daemon(python, f"store.path={STORE}") as (_, port):
        publish.single("温度", "warm", qos=1, retain=True, hostname="127.0.0.1", port=port)
        assert "no damage" in store("verify", STORE)
        assert re.search(r"in use by process \d+", store("compact", STORE, status=1))
    store("salvage", STORE, "copy.db")
    assert "bytes before" in store("compact", STORE)
    for file in (STORE, "copy.db"):
        assert "温度" in str([json.loads(line) for line in store("dump", file).splitlines()])


def test_second_daemon_cannot_take_the_store_the_log_or_the_port(python):
    with daemon(python, "store.path=a.db", "message_log.path=log") as (_, port):
        assert "in use by process" in python.run(*daemon_command("store.path=a.db"), status=1)
        same_log = daemon_command("store.path=b.db", "message_log.path=log")
        assert "another broker" in python.run(*same_log, status=2)
        same_port = daemon_command("store.path=b.db", listen=f"tcp://127.0.0.1:{port}")
        assert "cannot listen" in python.run(*same_port, status=1)


def test_websocket_over_tls(python):
    authority = trustme.CA()
    authority.cert_pem.write_to_path("ca.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path("server.pem")
    settings = ["store.path=:memory:", "tls.certificate=server.pem"]
    with daemon(python, *settings, listen="wss://127.0.0.1:0/mqtt") as (process, port):
        place = {"hostname": "127.0.0.1", "port": port, "transport": "websockets"}
        publish.single("a", PAYLOADS[-1], qos=1, retain=True, tls={"ca_certs": "ca.pem"}, **place)
        assert subscribe.simple("a", tls={"ca_certs": "ca.pem"}, **place).payload == PAYLOADS[-1]
        interrupt(process)


EMBEDDED = """
import asyncio, threading, time
from broker import Broker, MessageLog

def greet():
    while not broker.addresses:
        time.sleep(0.01)
    asyncio.run(broker.publish("greeting", "hello", qos=1, retain=True))
    print(broker.addresses[0], flush=True)

broker = Broker(listen="tcp://127.0.0.1:0", store="b.db", hooks=MessageLog("log", also=("program",)))
threading.Thread(target=greet, daemon=True).start()
broker.run()
print("returned")
"""


def test_embedded_broker_runs_until_ctrl_c(python):
    with python.start("-c", EMBEDDED) as process:
        port = listening_port(process)
        assert subscribe.simple("greeting", hostname="127.0.0.1", port=port).payload == b"hello"
        assert interrupt(process) == "returned\n"
    assert list(logged_payloads()) == [b"hello"]


def test_run_returns_after_sigterm():
    with pythons.NATIVE.start("-c", EMBEDDED) as process:
        listening_port(process)
        process.terminate()
        assert process.communicate() == ("returned\n", "")


HELD_SEGMENT = """
import asyncio, pathlib
from broker import Broker, MessageLog

async def main():
    log = MessageLog("log", also=("program",), fsync="interval", segment_bytes=1 << 20)
    async with Broker(listen="memory:", hooks=log) as broker:
        await broker.publish("a", "before")
        while not (paths := list(pathlib.Path("log").glob("v1/open/kind=messages/*"))):
            await asyncio.sleep(0.01)
        with paths[0].open("rb"):
            await broker.publish("a", bytes(1 << 20))
            await broker.publish("a", "during")
            while paths[0].exists() and log.failure is None:
                await asyncio.sleep(0.01)
        while log.failure is not None:
            await asyncio.sleep(0.01)

asyncio.run(main())
"""


def test_message_log_recovers_after_a_reader_held_its_segment(python):
    python.run("-c", HELD_SEGMENT)
    assert list(logged_payloads()) == [b"before", bytes(1 << 20), b"during"]


WITHOUT_LOCKS = """
import asyncio, sys
sys.modules.update(fcntl=None, resource=None, msvcrt=None)
from broker import Broker, BrokerError, MessageLog

async def main():
    for arguments in ({}, {"store": "b.db"}, {"hooks": MessageLog("log")}):
        try:
            async with Broker(listen="tcp://127.0.0.1:0", **arguments):
                print("started")
        except BrokerError as error:
            print(error)

asyncio.run(main())
"""


def test_python_without_file_locks_fails_only_where_they_are_needed():
    in_memory, store, log = pythons.NATIVE.run("-c", WITHOUT_LOCKS).splitlines()
    assert in_memory == "started"
    assert "file locks need" in store and "file locks need" in log

"""Follow messages through a fresh installation: daemon, subscribers, message log and Spark tables.

Each case installs the project and its extras into a new virtual environment, so pip needs its package index.
"""

import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.project.manual import blocks
from tests.spark import jvm
from tests.support.ports import free_port
from tests.support.tools import require_tool
from tests.support.waiting import wait_until
from tests.system.end_to_end.secured_daemon import check_secured_daemon

pytestmark = [pytest.mark.full, pytest.mark.timeout(2400)]

ROOT = Path(__file__).parents[3]
COMMAND_TIMEOUT_SECONDS = 900
MESSAGES = 100_000
# mosquitto_pub -l disconnects at the first PUBACK with the packet identifier of its last line. Identifiers
# wrap after 65,535, so with more lines it can exit successfully before it has sent them all.
LINES_PER_PUBLISHER = 50_000
SLOW_MESSAGES_PER_SECOND = 2_500
TOPIC = "zigbee2mqtt/meter"  # the default rules decode it as JSON
PAYLOADS = [json.dumps({"reading": number}) for number in range(MESSAGES)]


class Shell:
    """Run commands in a folder outside the checkout, with that folder's virtual environment activated."""

    def __init__(self, folder):
        self.folder = folder
        inherited = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("PYTHON", "PYBROKER", "PYSPARK", "SPARK", "GIT_"))
        }
        self.environ = inherited | {
            "PATH": f"{folder / 'venv' / 'bin'}{os.pathsep}{os.environ['PATH']}",
            "STATE_DIRECTORY": str(folder),
        }

    @contextmanager
    def start(self, *command, **streams):
        options = {"cwd": self.folder, "env": self.environ, "text": True, "start_new_session": True}
        with subprocess.Popen(command, stdout=subprocess.PIPE, **options, **streams) as process:
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def run(self, *command, lines=()):
        with self.start(*command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            out, errors = process.communicate("".join(f"{line}\n" for line in lines), COMMAND_TIMEOUT_SECONDS)
        assert process.returncode == 0, (command, out[-1000:], errors[-3000:])
        return out


@pytest.fixture
def shell(tmp_path):
    require_tool("git")
    require_tool("mosquitto_pub", install="mosquitto-clients")
    jvm.require_java()
    shell = Shell(tmp_path)
    shell.run(sys.executable, "-m", "venv", "venv")
    yield shell
    shutil.rmtree(tmp_path / "venv")  # PySpark alone is about 500 MB


def install(shell, origin):
    """Install a copy of the working tree, including uncommitted changes, and delete the copy."""
    source = shell.folder / "source"
    generated = shutil.ignore_patterns(".*", "__pycache__", "node_modules", "build", "dist")
    shutil.copytree(ROOT, source, ignore=generated)
    if origin == "wheel":
        shell.run("pip", "wheel", "--no-deps", "--wheel-dir", "dist", source)
        [wheel] = shell.folder.glob("dist/*.whl")
        url = wheel.as_uri()
    else:
        git = ["git", "-C", source, "-c", "user.name=test", "-c", "user.email=test@example.invalid"]
        shell.run(*git, "init")
        shell.run(*git, "add", ".")
        shell.run(*git, "commit", "--no-gpg-sign", "-m", "Snapshot")
        url = source.as_uri().replace("file://", "git+file://localhost")  # pip 23 requires a host name
    constraints = ROOT / "constraints.txt"
    shell.run("pip", "install", "--no-compile", "-c", constraints, f"pybroker[spark,delta] @ {url}")
    shutil.rmtree(source)
    for package in ("broker", "spark"):
        location = shell.run("python", "-c", f"import {package}; print({package}.__file__)")
        assert Path(location).is_relative_to(shell.folder / "venv")


def read_slowly(subscriber):
    """Return the payloads that mosquitto_sub prints. While its pipe is full it acknowledges nothing."""
    payloads = []
    for line in subscriber.stdout:
        payloads.append(line.rstrip("\n"))
        if len(payloads) % 100 == 0:
            time.sleep(100 / SLOW_MESSAGES_PER_SECOND)
    return payloads


def assert_same(found, expected):
    """Compare two long lists without asking pytest for a diff of them."""
    assert len(found) == len(expected)
    assert [pair for pair in zip(found, expected, strict=True) if pair[0] != pair[1]][:3] == []


def check_delivery(shell, protocol):
    with shell.start("pybroker", "--listen", "tcp://127.0.0.1:0", "--set", "message_log.path=log") as daemon:
        listening = next(line for line in daemon.stdout if line.startswith("listening on "))
        port = listening.split()[2].rpartition(":")[2]
        connection = ["-h", "127.0.0.1", "-p", port, "-V", protocol, "-q", "1"]
        publish = ["mosquitto_pub", *connection]
        subscribe = ["mosquitto_sub", *connection, "-t", TOPIC, "-W", "600"]
        offline = [*subscribe, "-c", "-i", "offline"]

        shell.run(*offline, "-E")
        shell.run(*publish, "-t", "ready", "-r", "-m", "subscribed")
        with (
            ThreadPoolExecutor() as pool,
            shell.start(*subscribe, "-t", "ready", "-C", str(MESSAGES + 1)) as slow,
        ):
            assert slow.stdout.readline() == "subscribed\n"
            received = pool.submit(read_slowly, slow)
            for first in range(0, MESSAGES, LINES_PER_PUBLISHER):
                shell.run(*publish, "-t", TOPIC, "-l", lines=PAYLOADS[first : first + LINES_PER_PUBLISHER])
            assert_same(received.result(), PAYLOADS)
        assert_same(shell.run(*offline, "-C", str(MESSAGES)).splitlines(), PAYLOADS)

        daemon.terminate()
        assert daemon.wait(COMMAND_TIMEOUT_SECONDS) == 0


def read_column(path, layout, column, topic=TOPIC):
    """Return *column* of the rows for *topic* in log order, read without Spark or this project."""
    import pyarrow
    from deltalake import DeltaTable, QueryBuilder
    from pyarrow import parquet

    if layout == "delta":
        table = pyarrow.table(QueryBuilder().register("t", DeltaTable(path)).execute("SELECT * FROM t"))
    else:
        table = parquet.read_table(path)
    rows = table.select(["epoch", "offset", "topic", column]).to_pylist()
    rows.sort(key=lambda row: (row["epoch"], row["offset"]))  # offsets begin again after a restart
    return [row[column] for row in rows if row["topic"] == topic]


def check_tables(shell, layout):
    options = ["--out", layout, "--table", layout, "--once"]
    shell.run("python", "-m", "spark.ingest", "--log", "log", *options)
    shell.run("python", "-m", "spark.decode", *options)
    out = shell.folder / layout
    payloads = read_column(out / "bronze" / "messages", layout, "payload")
    assert_same([payload.decode() for payload in payloads], PAYLOADS)
    assert_same(read_column(out / "silver" / "points", layout, "number"), range(MESSAGES))


def check_readme(shell):
    """Run the README's programs, client commands and Spark lines, on a free port instead of 1883."""
    port = free_port()
    address = f"tcp://127.0.0.1:{port}"
    (shell.folder / ".venv").symlink_to("venv")
    _, greeting, _, _, recording, pipeline = blocks(ROOT / "README.md", "sh")
    record = shlex.split(recording.splitlines()[1])
    reading, update = pipeline.splitlines()
    index = ROOT / "docs/index.md"

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    def serve_clients(clients, text, *command):
        with shell.start(*command) as server:
            wait_until(is_listening, command[0])
            script = clients.replace(" -t ", f" -h 127.0.0.1 -p {port} -t ")
            assert shell.run("sh", "-ec", script) == "greetings/first hello\n"
            assert any(text in line for line in server.stdout)
            server.send_signal(signal.SIGINT)
            server.communicate()
            assert server.returncode == 0

    for page, clients, text in (
        (ROOT / "README.md", greeting, "greetings/first"),
        (index, *blocks(index, "sh"), "first hello"),
    ):
        program = blocks(page, "python")[-1]
        program = program.replace("port=1883, ", "").replace("Broker(", f"Broker(port={port}, ")
        (shell.folder / "app.py").write_text(program)
        serve_clients(clients, text, "python", "-u", "app.py")
    serve_clients(greeting + reading, "listening on", *record, "--listen", address)
    output = shell.run("sh", "-c", update + " 2>&1")
    assert not re.search(r"\wWarning", output), output  # Python's; a pipe also gets the JVM's log
    assert "plant/oven" in (shell.folder / "report.html").read_text()
    shutil.rmtree(shell.folder / "log")


@pytest.mark.parametrize(
    ("origin", "protocol", "layout"), [("wheel", "5", "parquet"), ("git", "311", "delta")]
)
@pytest.mark.long
def test_installed_daemon_and_pipeline_lose_no_messages(shell, origin, protocol, layout):
    install(shell, origin)
    check_readme(shell)
    check_delivery(shell, protocol)
    check_tables(shell, layout)


@contextmanager
def running_daemon(shell):
    """Yield a daemon with default settings and a message log, and the options of its clients."""
    with shell.start("pybroker", "--listen", "tcp://127.0.0.1:0", "--set", "message_log.path=log") as daemon:
        listening = next(line for line in daemon.stdout if line.startswith("listening on "))
        yield (
            daemon,
            ["-h", "127.0.0.1", "-p", listening.split()[2].rpartition(":")[2], "-q", "1", "-t", TOPIC],
        )


def assert_memory_is_small(daemon):
    peak = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{daemon.pid}/status").read_text())
    print(f"peak memory: {int(peak[1]) * 1024 / 1e6:.0f} MB")
    assert int(peak[1]) * 1024 < 150e6


@pytest.mark.long
def test_large_backlog_survives_a_kill_in_little_memory(shell):
    install(shell, "wheel")
    payloads = [f"{number:05} {os.urandom(4997).hex()}" for number in range(LINES_PER_PUBLISHER)]  # 500 MB
    offline = ["mosquitto_sub", "-c", "-i", "offline", "-W", "600"]
    with running_daemon(shell) as (daemon, options):
        shell.run(*offline, *options, "-E")
        shell.run("mosquitto_pub", *options, "-l", lines=payloads)
        assert_memory_is_small(daemon)
        time.sleep(3)  # by default the message log is written within a second, not before the PUBACK
        daemon.kill()
    with running_daemon(shell) as (daemon, options):
        assert_same(shell.run(*offline, *options, "-C", str(len(payloads))).splitlines(), payloads)
        assert_memory_is_small(daemon)
        daemon.terminate()
        assert daemon.wait(COMMAND_TIMEOUT_SECONDS) == 0
    shell.run("python", "-m", "spark.ingest", "--log", "log", "--out", "lake", "--once")
    ingested = read_column(shell.folder / "lake" / "bronze" / "messages", "parquet", "payload")
    assert_same([payload.decode() for payload in ingested], payloads)


def test_a_message_reaches_every_permitted_interface_across_a_kill(shell):
    install(shell, "wheel")
    check_secured_daemon(shell.folder, shell.folder / "venv" / "bin" / "pybroker")
    shell.run("python", "-m", "spark.ingest", "--log", "secured-log", "--out", "lake", "--once")
    table = shell.folder / "lake" / "bronze" / "messages"
    assert read_column(table, "parquet", "payload", "orders") == [b"before", b"after"]

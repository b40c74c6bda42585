"""`python -m spark.demo`: from a broker to a report, with sample devices. `make demo` runs this."""

from __future__ import annotations

import argparse
import json
import math
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, redirect_stdout
from datetime import UTC, datetime
from pathlib import Path

from spark import __main__ as pipeline
from spark.errors import UNREADABLE, Refused
from spark.mqtt.line import Line, Window
from spark.mqtt.options import Address
from spark.session import MASTER, carried_out, needs_java, uses_connect
from spark.tools import samples

HOST = "127.0.0.1"
START_SECONDS = 120
SAMPLES_PER_SECOND = 400
BACKLOG_STEP_SECONDS = 300
METER_INSTALLED_DAY = 20_000  # since 1970
GATEWAY = "demo-gateway"
MARK_FILE = "_pybroker-demo"
FILES = ("broker.db", "broker.log", "log", "tables", "report.html")


def parser() -> argparse.ArgumentParser:
    result = argparse.ArgumentParser(
        prog="spark.demo", description="Run a broker and the pipeline on samples."
    )
    add = result.add_argument
    add("--folder", type=Path, default=Path("build/demo"), help="for all files; default: %(default)s")
    add("--port", type=int, default=1883, help="for MQTT; default: %(default)s, or a free one")
    add("--http", type=int, default=9883, help="for the dashboard; default: %(default)s, or a free one")
    add("--messages", type=int, default=2000, help="from the sample devices; default: %(default)s")
    add("--once", action="store_true", help="stop after the first report; the default without a terminal")
    return result


def claim_folder(folder: Path) -> None:
    """Raise Refused rather than publish samples into the store, the log or the tables of a real broker."""
    taken = [folder / name for name in FILES if (folder / name).exists()]
    if taken and not (folder / MARK_FILE).exists():
        raise Refused(f"{taken[0]} does not belong to the demo: move it away, or choose another --folder")
    folder.mkdir(parents=True, exist_ok=True)
    (folder / MARK_FILE).touch()


def available_port(preferred: int) -> int:
    with socket.socket() as probe:
        try:
            probe.bind((HOST, preferred))
        except OSError:
            probe.bind((HOST, 0))
        return int(probe.getsockname()[1])


@contextmanager
def running_broker(folder: Path, port: int, http: int) -> Iterator[None]:
    command = [sys.executable, "-m", "broker", "--listen", f"tcp://{HOST}:{port}", "--http", str(http)]
    settings = {"store.path": folder / "broker.db", "message_log.path": folder / "log"}
    for name, value in settings.items():
        command += ["--set", f"{name}={value}"]
    with (folder / "broker.log").open("wb") as log:
        broker = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + START_SECONDS
        while True:
            with socket.socket() as probe:
                if probe.connect_ex((HOST, port)) == 0:
                    break
            if broker.poll() is not None or time.monotonic() > deadline:
                raise Refused(f"the broker did not start: see {folder / 'broker.log'}", UNREADABLE)
            time.sleep(0.1)
        yield
    finally:
        broker.terminate()
        broker.wait()


def house_watts(second: int) -> int:
    """Return the load of a house at a second of the day, with peaks in the morning and in the evening."""
    peaks = ((7, 1400), (12.5, 700), (19, 2200))
    return round(180 + sum(watts * math.exp(-((second / 3600 - hour) ** 2)) for hour, watts in peaks))


def house_kwh(seconds: int) -> float:
    """Return the consumption in the first *seconds* of a day."""
    return sum(map(house_watts, range(0, seconds, BACKLOG_STEP_SECONDS))) * BACKLOG_STEP_SECONDS / 3.6e6


def backlog(since: int, now: int) -> Iterator[tuple[str, dict[str, object]]]:
    """Yield a day of an electricity meter, and of a room and a freezer that share a topic.

    Each value depends only on its time, so a second demo continues the first one's meter.
    """
    start = max(since, now - 86_400)
    daily_kwh = house_kwh(86_400)
    for moment in range(start + -start % BACKLOG_STEP_SECONDS, now, BACKLOG_STEP_SECONDS):
        day, second = divmod(moment, 86_400)
        today = house_kwh(second)
        total = (day - METER_INSTALLED_DAY) * daily_kwh + today
        energy = {"Total": round(total, 3), "Today": round(today, 3), "Power": house_watts(second)}
        yield "tele/house/SENSOR", {"Time": datetime.fromtimestamp(moment, UTC).isoformat(), "ENERGY": energy}
        room = 20 + 2 * math.sin(moment / 86_400 * math.tau)
        freezer = -20 + moment % 5400 / 1800
        for model, sensor, degrees in (("Room", 11, room), ("Freezer", 77, freezer)):
            reading = {"time": moment, "model": model, "id": sensor, "temperature_C": round(degrees, 2)}
            yield "rtl_433/events", reading


def publish_backlog(port: int, since: float = 0) -> None:
    """Upload at once the readings of the last day that are later than *since*."""
    with Line(Address(HOST, port)) as line:
        line.connect(GATEWAY)
        window = Window(line, 100)
        for topic, reading in backlog(int(since), int(time.time())):
            window.publish(topic, json.dumps(reading).encode(), 1, False, {})
        window.settle()


def keep_spark_on_loopback() -> None:
    """Call before the JVM starts. Otherwise it takes a network interface's address for its own."""
    os.environ["SPARK_LOCAL_IP"] = HOST


def run_pipeline(flags: list[str]) -> int:
    """Show the progress on stderr, but not the JSON lines for programs."""
    if sys.stdout.isatty():
        return pipeline.main(flags)
    with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):
        return pipeline.main(flags)


def run(options: argparse.Namespace) -> int:
    needs_java()
    keep_spark_on_loopback()
    folder = options.folder.absolute()
    claim_folder(folder)
    port = available_port(options.port)
    http = available_port(options.http)
    report = folder / "report.html"
    flags = [f"--log={folder / 'log'}", f"--out={folder / 'tables'}", f"--output={report}"]
    if not uses_connect({}):
        flags.append(f"--master={MASTER}")  # a cluster from spark-defaults.conf could not reach this driver
    with running_broker(folder, port, http):
        print(f"Broker: tcp://{HOST}:{port}\nDashboard: http://{HOST}:{http}\nPublishing samples", flush=True)
        devices = samples.Options(messages=options.messages, devices=30, late=0, future=0)
        samples.publish(devices, HOST, port, SAMPLES_PER_SECOND, current_time=True)
        publish_backlog(port, since=report.stat().st_mtime if report.exists() else 0)
        if code := run_pipeline(flags):
            return code
        if not sys.stdout.isatty():  # otherwise the pipeline has printed it
            print(f"\nReport: {report}", flush=True)
        if options.once or not sys.stdin.isatty():
            return 0
        print(f"Dashboard: http://{HOST}:{http}")
        print(f"Publish a value, then reload the report: mosquitto_pub -p {port} -t plant/oven -m 121.5\n")
        return run_pipeline([*flags, "--follow", "--trigger=1 second"])


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    try:
        return carried_out("spark.demo", lambda: run(options))
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())

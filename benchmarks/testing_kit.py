"""Time to start and stop `broker.testing.MqttBroker`.

python -m benchmarks.testing_kit [ROUNDS]

The broker starts and stops 200 times, on its own and with a connected client, and the medians count.
Importing the broker, once per process, is not included.
"""

from __future__ import annotations

import argparse
import socket
import statistics
import time

from broker.testing import MqttBroker

CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01a"


def measure(with_client: bool) -> tuple[float, float]:
    """Return the elapsed and the CPU milliseconds of one start and stop."""
    started = time.perf_counter()
    cpu_started = time.process_time()
    with socket.socket() as client, MqttBroker() as broker:
        if with_client:
            client.connect((broker.host, broker.port))
            client.sendall(CONNECT)
            broker.wait_for_connection()
    return 1000 * (time.perf_counter() - started), 1000 * (time.process_time() - cpu_started)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rounds", nargs="?", type=int, default=200)
    rounds = parser.parse_args().rounds
    if rounds < 1:
        parser.error("rounds must be at least 1")
    print("| Start plus stop | Median ms | Slowest ms | CPU ms |")
    print("| --- | --- | --- | --- |")
    for name, with_client, count in (
        ("first in the process", False, 1),
        ("no client", False, rounds),
        ("a client that stays connected", True, rounds),
    ):
        elapsed, cpu = zip(*(measure(with_client) for _ in range(count)), strict=True)
        median = statistics.median(elapsed)
        times = f"{median:.1f} | {max(elapsed):.1f} | {statistics.mean(cpu):.1f}"
        print(f"| {name} | {times} |")


if __name__ == "__main__":
    main()

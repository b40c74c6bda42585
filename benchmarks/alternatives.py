"""Compare pybroker with the other brokers that a user might choose, on an MQTT 3.1.1 fleet.

    python -m benchmarks.alternatives [SETUP...] [--amqtt PROGRAM] [--nats PROGRAM] [--compiled PYTHON]

amqtt is the other broker in Python. nats-server, like pybroker, can sync before each acknowledgement.
docs/reference/performance.md describes the method.
"""

from __future__ import annotations

import shlex
import statistics

from benchmarks import peers
from benchmarks.deployed import Setup, choose_setups, make_parser, measure, prepare
from benchmarks.tables import markdown, short

SETUPS = {
    "plain": Setup("clean sessions", "3.1.1"),
    "stored": Setup("persistent sessions", "3.1.1 session"),
    "retained": Setup("retained", "3.1.1 retain"),
    "log": Setup("message log", "3.1.1 log"),
}
# Its default settings would also log every packet.
AMQTT_SETTINGS = """
listeners:
  default: {type: tcp, bind: "127.0.0.1:{port}"}
plugins:
  amqtt.plugins.authentication.AnonymousAuthPlugin: {allow_anonymous: true}
"""
NATS_SETTINGS = """
server_name: benchmark
listen: "127.0.0.1:{port2}"
jetstream {store_dir: "{dir}/jetstream", sync_interval: always}
mqtt {listen: "127.0.0.1:{port}"}
"""


def other_broker(title: str, program: str, settings: str) -> peers.Daemon:
    return peers.Daemon(title, shlex.quote(peers.find_program(program)) + " -c {conf}", settings)


def main() -> None:
    parser = make_parser(__doc__, SETUPS, devices=200)
    parser.set_defaults(rate=300, warm_turns=4)
    parser.add_argument("--amqtt", metavar="PROGRAM", help="add amqtt, from an environment of its own")
    parser.add_argument("--nats", metavar="PROGRAM", help="add nats-server, 2.10 or later")
    parser.add_argument("--rounds", type=int, default=3, help="each round starts new brokers")
    parser.add_argument("--turns", type=int, default=8, help="measured turns in a round")
    options = parser.parse_args()
    setups = choose_setups(parser, options.setups, SETUPS)
    brokers = dict(prepare(options))
    if options.amqtt:
        brokers["amqtt"] = other_broker("amqtt", options.amqtt, AMQTT_SETTINGS)
    if options.nats:
        brokers["nats-server"] = other_broker("nats-server", options.nats, NATS_SETTINGS)
    rows = []
    for setup in setups.values():
        rounds = [measure(setup, brokers, options) for _ in range(options.rounds)]
        for heading, field in (("CPU", "cpu_us"), ("p99", "p99_us"), ("PUBACK p99", "puback_p99_us")):
            medians = (statistics.median(getattr(each, field)[name] for each in rounds) for name in brokers)
            rows.append([f"{setup.title}: {heading}", *map(short, medians)])
    print(markdown(["µs for a message", *brokers], rows))


if __name__ == "__main__":
    main()

"""`pybroker ctl trace`: print the packets of a client or a topic as they pass."""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
from collections.abc import Callable
from datetime import datetime
from typing import TYPE_CHECKING, Any

from broker.errors import BrokerError, ConfigError
from broker.runtime.timing import sleep_blocking

if TYPE_CHECKING:
    from broker.operations.admin.admin_client import AdminClient

SUMMARY = "follow the packets of a client or a topic until Ctrl-C"
POLL_SECONDS = 0.2
MARKS = {"received": "->", "sent": "<-", "published": "-> message", "dropped": "dropped", "closed": "closed:"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--client", metavar="ID", default="", help="the client ID; it may connect later")
    parser.add_argument("--topic", metavar="FILTER", default="", help="a topic name or filter")
    parser.add_argument("--limit", metavar="N", type=int, help="stop after this many lines")


def follow(escape: Callable[[str], str], broker: AdminClient, args: argparse.Namespace) -> None:
    if not (args.client or args.topic):
        raise ConfigError("trace needs --client, --topic or both")
    trace_id = broker.call("POST", "/traces", body={"client": args.client, "topic": args.topic})["id"]
    path = f"/traces/{trace_id}"
    print("tracing; -> is from the client and <- is to it; Ctrl-C stops", file=sys.stderr, flush=True)
    remaining = sys.maxsize if args.limit is None else args.limit
    try:
        while remaining > 0:
            sleep_blocking(POLL_SECONDS)
            result = broker.call("GET", path)
            for event in result["events"][:remaining]:
                print(json.dumps(event) if args.json else escape(_format(event)))
            sys.stdout.flush()
            remaining -= len(result["events"])
            if result["incomplete"]:
                print("pybroker: too many packets, so some were left out", file=sys.stderr)
    finally:
        broker.close()  # a request may have been interrupted
        with contextlib.suppress(BrokerError):
            broker.call("DELETE", path)


def _format(event: dict[str, Any]) -> str:
    moment = datetime.fromtimestamp(event["time"]).time().isoformat("milliseconds")
    return f"{moment} {event['client_id']} {MARKS[event['kind']]} {event['text']}"

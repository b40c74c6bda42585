"""`pybroker ctl dead` and `pybroker ctl move`."""

from __future__ import annotations

import argparse
import shlex
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING
from urllib.parse import quote

from broker.cli.ctl_bridges import AddAction, Output, index_or_all
from broker.cli.ctl_capacity import Table
from broker.errors import BrokerError
from broker.queues.handlers.names import HANDLER_GROUP

if TYPE_CHECKING:
    from broker.operations.admin.admin_client import AdminClient

COLUMNS = ("index", "consumer", "reason", "time", "topic", "size", "payload", "error")


def add_actions(add_action: AddAction, table: Table) -> None:
    add = add_action("dead", "list, retry or delete dead letters", partial(_dead, table)).add_argument
    add("queue", metavar="NAME", help="the forward, handler or queue that they came from")
    add("--consumer", metavar="NAME", default="", help="only those of this client or $share/GROUP")
    add("--retry", metavar="INDEX|all", type=index_or_all, help="give back to the consumer that failed")
    add(
        "--reject",
        metavar="INDEX|all",
        type=index_or_all,
        help="give up a message that waits for a retry, or all that fail once more",
    )
    add("--delete", action="store_true", help="delete all of them")
    add("--limit", metavar="N", type=index_or_all, default=0, help="list only this many")
    add = add_action(
        "move", "give the backlog of a renamed forward or handler to its successor", _move
    ).add_argument
    add("queue", metavar="OLD", help="the former handler or its queue, which is deleted")
    add("to", metavar="NEW", help="the present handler or its queue")


def _move(broker: AdminClient, args: argparse.Namespace) -> Output:
    path = f"/handler-moves/{quote(args.queue, safe='', errors='surrogateescape')}"
    result = broker.call("POST", path, {"to": args.to})
    lines = [f"moved {result['moved']} waiting messages to {args.to}, and deleted {args.queue}"]
    if result.get("after_others"):
        lines.append(
            f"they come after the messages that {args.to} had already received, which can be newer; "
            "compare message.received_at before you overwrite a device's state"
        )
    return result, lines


def _count_letters(count: int) -> str:
    return "1 dead letter" if count == 1 else f"{count} dead letters"


def _reject(broker: AdminClient, args: argparse.Namespace) -> Output:
    if args.retry is not None or args.delete or args.consumer or args.limit:
        raise BrokerError("--reject takes no --retry, --delete, --consumer or --limit")
    path = f"/handler-rejections/{quote(args.queue, safe='', errors='surrogateescape')}"
    result = broker.call("POST", path, {"index": args.reject})
    if not args.reject:
        return result, [
            f"{args.queue} tries each waiting message once more; those that fail become dead letters",
            "those that fail on a connection, a lock or the like keep waiting; reject them by their index",
        ]
    if result["rejected"]:
        return result, [f"moved message {args.reject} to the dead letters of {args.queue}"]
    return result, [
        f"the handler is busy; message {args.reject} becomes a dead letter instead of being retried"
    ]


def _dead(table: Table, broker: AdminClient, args: argparse.Namespace) -> Output:
    if args.reject is not None:
        return _reject(broker, args)
    path = f"/dead-letters/{quote(args.queue, safe='', errors='surrogateescape')}"
    if args.delete:
        if args.retry is not None or args.consumer or args.limit:
            raise BrokerError(
                "--delete deletes all dead letters, and takes no --retry, --consumer or --limit"
            )
        result = broker.call("DELETE", path)
        return result, [f"deleted {_count_letters(result['deleted'])} of {args.queue}"]
    if args.retry is not None:
        result = broker.call("POST", path, {"index": args.retry, "consumer": args.consumer})
        lines = [f"moved {_count_letters(result['retried'])} back to {args.queue}"]
        if result["retried"]:
            lines.append(
                "newer messages of those topics may have been handled since, and these come after them"
            )
        return result, lines
    selected = (each for each in broker.items(path) if args.consumer in ("", each["consumer"]))
    letters = list(islice(selected, args.limit or None))
    columns = list(COLUMNS)
    if not any(each.get("error") for each in letters):
        columns.remove("error")
    if {each["consumer"] for each in letters} == {f"$share/{HANDLER_GROUP}"}:
        columns.remove("consumer")
    rows = [each | {"error": (each.get("error") or "").removeprefix("Reject: ")} for each in letters]
    return letters, table(rows, columns) + ([] if letters else _point_to_origin(broker, args.queue))


def _point_to_origin(broker: AdminClient, queue: str) -> list[str]:
    """A queue of dead letters has none of its own, but is all that is left of a deleted queue."""
    with suppress(BrokerError):  # it is the name of a handler
        description = broker.call("GET", f"/queues/{quote(queue, safe='', errors='surrogateescape')}")
        if origin := description.get("dead_letters_of"):
            return [
                f"this queue holds dead letters; to list them, run `pybroker ctl dead {shlex.quote(origin)}`"
            ]
    return []

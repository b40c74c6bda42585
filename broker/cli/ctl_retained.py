"""`pybroker ctl retained FILTER --delete`."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from broker.cli.ctl_bridges import Output
from broker.errors import ConfigError
from broker.topic.name import has_wildcard

if TYPE_CHECKING:
    from broker.operations.admin.admin_client import AdminClient

MAX_EXAMPLES = 5


def delete_retained(broker: AdminClient, args: argparse.Namespace) -> Output:
    """Count the messages that match, and with `--yes` delete them."""
    _check_arguments(args)
    topics = sorted(item["topic"] for item in broker.items("/retained", filter=args.filter))
    result = {"matched": len(topics), "examples": topics[:MAX_EXAMPLES], "deleted": 0, "more": False}
    if not topics:
        hint = "" if has_wildcard(args.filter) else "; end the filter with /# to match a whole branch"
        return result, ["no retained message matches" + hint]
    names = ", ".join(topics[:MAX_EXAMPLES]) + (", ..." if len(topics) > MAX_EXAMPLES else "")
    if not args.yes:
        return result, [f"with --yes, this would delete {names}", f"retained messages: {len(topics)}"]
    deleted = 0
    has_more = True
    while has_more and deleted < len(topics):  # the count ends the loop if clients keep retaining messages
        step = broker.call("DELETE", "/retained", filter=args.filter)
        deleted += step["deleted"]
        has_more = step["more"]
    lines = [f"deleted {names}", f"retained messages: {deleted}"]
    if has_more:
        lines.append("more messages were retained meanwhile; stop their publishers, and repeat the command")
    return result | {"deleted": deleted, "more": has_more}, lines


def _check_arguments(args: argparse.Namespace) -> None:
    if not args.delete:
        raise ConfigError("--yes needs --delete")
    if not args.filter:
        raise ConfigError("--delete needs a topic filter, such as 'plant/#'")
    if args.limit is not None:
        raise ConfigError("--limit only shortens a list; to delete fewer messages, narrow the filter")

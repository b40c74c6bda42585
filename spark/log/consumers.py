"""`consumers/<name>.json`: what a reader has read for good, so that the log's retention waits for it.

{"kind": "messages", "offsets": {"<node>": {"e": epoch, "o": next offset}}}
"""

from __future__ import annotations

import json
from collections.abc import Mapping

from spark.log.listing import VERSION, Position, Positions
from spark.log.plan import as_offset, of_offset
from spark.storage import Location, write_whole


def tell(root: Location, name: str, kind: str, at: Mapping[str, Position]) -> None:
    """Replaces the file of *name*; it is there whole, or as it was."""
    folder = root / VERSION / "consumers"
    folder.mkdir(mode=0o750, exist_ok=True)
    text = json.dumps({"kind": kind, "offsets": as_offset(at)})
    write_whole(folder / f"{name}.json", text)


def told(root: Location, name: str) -> Positions:
    """What *name* has said last; nothing where it is not known."""
    try:
        said = json.loads((root / VERSION / "consumers" / f"{name}.json").read_bytes())
        return of_offset(said["offsets"])
    except (OSError, ValueError, TypeError, KeyError, AttributeError):
        return {}

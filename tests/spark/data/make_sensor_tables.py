"""Write sensors-0.5.0.tar.xz: a log, and the tables of a meter whose first day has been deleted.

Run in an empty folder, with a checkout of 0.5.0 as PYTHONPATH.
"""

import tarfile
from pathlib import Path

from spark.session import build
from tests.spark.data.make_release_tables import NOON, anonymous
from tests.spark.lake import Lake

DAY = 86_400_000_000

if __name__ == "__main__":
    lake = Lake(build("release"), Path.cwd())
    for day, level in enumerate((100, 107, 109)):
        at = NOON + day * DAY
        lake.publish(("meter", {"ts": at // 1_000_000, "kwh": level}), at=at)
    lake.decode().delete(before="2026-11-28")
    with tarfile.open("sensors-0.5.0.tar.xz", "w:xz") as archive:
        for name in ("log", "out"):
            archive.add(name, filter=anonymous)

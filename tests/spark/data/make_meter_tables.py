"""Write meters-0.6.0.tar.xz: a log, and the tables of a total that has dipped, in Parquet and in Delta.

Run in an empty folder, with a checkout of 0.6.0 as PYTHONPATH.
"""

import tarfile
from pathlib import Path

from spark.session import build
from tests.spark.data.make_release_tables import NOON, anonymous
from tests.spark.lake import Lake

if __name__ == "__main__":
    lake = Lake(build("release"), Path.cwd())
    for n, level in enumerate((900, 901, 850, 850, 902, 903)):
        at = NOON + n * 120_000_000
        lake.publish(("zigbee2mqtt/plug", {"last_seen": at // 1_000_000, "energy": level}), at=at)
    lake.publish(("line", {"ts": NOON // 1_000_000, "pieces": 1, "seq": 1}), at=at)
    with tarfile.open("meters-0.6.0.tar.xz", "w:xz") as archive:
        for layout in ("parquet", "delta"):
            lake.decode(out=Path.cwd() / layout, table=layout, adopts_rules=True).update_sensors()
            archive.add(layout, filter=anonymous)
        archive.add("log", filter=anonymous)

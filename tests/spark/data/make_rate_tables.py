"""Write rates-0.7.0.tar.xz: a log, rules, and the tables of totals with a rate, in Parquet and in Delta.

The first day is deleted, so each total has a carried step. Run in an empty folder, with a checkout of 0.7.0
as PYTHONPATH.
"""

import tarfile
from pathlib import Path

from spark.session import build
from tests.spark.data.make_release_tables import NOON, anonymous
from tests.spark.lake import Lake

RULE = {"name": "solar", "filter": "#", "format": "auto", "meters": {"kwh": "total"}, "max_per_hour": 30}
MINUTES = (0, 1440, 1450, 1452, 2172, 2174)
LEVELS = {"dipped": (893, 900, 901, 601, 902, 903), "clean": (893, 900, 901, 901, 902, 903)}

if __name__ == "__main__":
    lake = Lake(build("release"), Path.cwd())
    for n, minutes in enumerate(MINUTES):
        messages = ((topic, {"kwh": levels[n], "watts": 5}) for topic, levels in LEVELS.items())
        lake.publish(*messages, at=NOON + minutes * 60_000_000)
    with tarfile.open("rates-0.7.0.tar.xz", "w:xz") as archive:
        for layout in ("parquet", "delta"):
            pipeline = lake.decode(RULE, out=Path.cwd() / layout, table=layout, adopts_rules=True)
            pipeline.update_sensors()
            pipeline.delete(before="2026-11-28")
            assert not pipeline.update_sensors()["doubts"]
            archive.add(layout, filter=anonymous)
        for name in ("log", "rules.toml"):
            archive.add(name, filter=anonymous)

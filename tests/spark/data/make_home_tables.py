"""Write home-0.15.0.tar.xz: a log, and tables of it without options, with a zone, and with a rule file.

Run in an empty folder, with a checkout of 0.15.0 as PYTHONPATH.
"""

import tarfile
from datetime import datetime
from pathlib import Path
from zoneinfo import ZoneInfo

from spark.session import build
from tests.spark.decoding import NOON, SECOND
from tests.spark.lake import Lake

ZONE = "America/New_York"
RULES = 'builtin = true\n[[rule]]\nname = "oven"\nfilter = "oven"\nformat = "number"\n'
INVERTER = (8000.1, 8000.6, *[0] * 7, 8000.7, 8001.2)


def anonymous(member):
    is_lock = member.name.endswith(".lock")
    return None if is_lock else member.replace(uid=0, gid=0, uname="", gname="", deep=False)


if __name__ == "__main__":
    lake = Lake(build("release"), Path.cwd())
    for n, kwh in enumerate(INVERTER):
        second = NOON // SECOND + 300 * n
        local = f"{datetime.fromtimestamp(second, ZoneInfo(ZONE)):%Y-%m-%dT%H:%M:%S}"
        lake.publish(
            ("tele/garage/SENSOR", {"Time": local, "ENERGY": {"Total": 100 + n}}),
            ("plug/status/switch:0", {"id": 0, "aenergy": {"total": 500 + n}}),
            ("fleet/eu/truck/position", {"ts": second, "speed": 51, "fuel": 63}),
            ("line", [{"ts": second, "pieces": 1}] * 2),
            ("inverter", kwh),
            ("oven", 121),
            at=second * SECOND,
        )
    Path("rules.toml").write_text(RULES)
    options = {"plain": {}, "zone": {"zone": ZONE}, "rules": {"rules": Path("rules.toml")}}
    with tarfile.open("home-0.15.0.tar.xz", "w:xz") as archive:
        for name, settings in options.items():
            lake.decode(out=Path.cwd() / name, adopts_rules=True, **settings).update_sensors()
        for name in (*options, "log", "rules.toml"):
            archive.add(name, filter=anonymous)

"""Write the memory levels of broker/store/order.py to design-storage.md.

python docs/overload_table.py
"""

from __future__ import annotations

import re
from fractions import Fraction
from pathlib import Path

from broker.store.order import ORDER, Level

PAGE = Path(__file__).parent / "development/design-storage.md"
TABLE = re.compile(r"(?<=<!-- levels: begin -->\n).*?(?=<!-- levels: end -->)", re.DOTALL)


def updated_page() -> str:
    rows = ["| Memory used | What gives way |", "| --- | --- |"]
    for level in Level:
        effects = " ".join(effect for stops_at, effect in ORDER.values() if stops_at is level)
        rows.append(f"| {'All' if level is Level.FULL else Fraction(level, 16)} | {effects} |")
    return TABLE.sub("\n".join(rows) + "\n", PAGE.read_text(encoding="utf-8"))


if __name__ == "__main__":
    PAGE.write_text(updated_page(), encoding="utf-8")

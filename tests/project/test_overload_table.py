"""The manual's table of memory levels is the one that the broker applies."""

import runpy
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"


def test_table_is_up_to_date():
    """Run `python docs/overload_table.py` to update it."""
    page = runpy.run_path(str(DOCS / "overload_table.py"))["updated_page"]()
    assert "| 15/16 | All new sessions" in page
    assert page == (DOCS / "development/design-storage.md").read_text(encoding="utf-8")

"""Ingest continues from the checkpoints that Spark wrote for pybroker 0.1.0."""

import pytest

from spark import checkpoint
from spark.tables import LAYOUTS
from tests.spark.test_object_storage import offsets, run_ingest
from tests.spark.test_release_tables import release as release


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("undone", [0, 1, 2], ids=["stopped", "killed after commit", "killed before commit"])
def test_ingest_continues_a_released_checkpoint(release, monkeypatch, layout, undone):
    out = release / layout
    folder = out / "_checkpoints" / "ingest-messages"
    last_writes = [folder / "commits" / "2", max(out.glob("bronze/messages/_*/*.json"))]
    for path in last_writes[:undone]:
        path.unlink()
    monkeypatch.setattr(checkpoint, "KEPT_BATCHES", 3)
    assert run_ingest(release / "log", out) == 0
    assert offsets(out) == [*range(8)]
    assert sorted(path.name for path in folder.glob("offsets/*")) == [".1.crc", ".2.crc", "1", "2", "3"]

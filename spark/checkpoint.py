"""Record planned and finished batches in the file format of a Spark streaming checkpoint.

`spark.ingest` plans its own batches. A streaming query could not keep its checkpoint on S3 without a Hadoop
connector, or limit the size of a batch before Spark 4.2. Checkpoints that Spark wrote stay valid.
"""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Mapping
from typing import Any

from spark.session import Checkpoint
from spark.storage import Location, sync, write_whole

KEPT_BATCHES = 100


class WritableCheckpoint(Checkpoint):
    def create(self) -> None:
        """Assign a query ID, unless the checkpoint has one."""
        for folder in ("offsets", "commits"):
            (self.path / folder).mkdir(parents=True, exist_ok=True)
        if not self.query:
            _write(self.path / "metadata", json.dumps({"id": str(uuid.uuid4())}))

    def plan(self, number: int, end: Mapping[str, Any]) -> None:
        """Fix the end of a batch before it runs, so that a retry reads the same records."""
        header = {"batchWatermarkMs": 0, "batchTimestampMs": time.time_ns() // 1_000_000, "conf": {}}
        _write(self.path / "offsets" / str(number), f"v1\n{json.dumps(header)}\n{json.dumps(end)}")

    def finish(self, number: int) -> None:
        """Record that the table has the batch, and forget an old one."""
        _write(self.path / "commits" / str(number), 'v1\n{"nextBatchWatermarkMs":0}')
        old = number - KEPT_BATCHES
        if old >= 0:
            for folder in ("offsets", "commits"):
                for name in (str(old), f".{old}.crc"):
                    (self.path / folder / name).unlink(missing_ok=True)


def _write(path: Location, text: str) -> None:
    write_whole(path, text)
    sync(path.parent)

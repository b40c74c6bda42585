"""Classes that older PySpark versions lack. Placeholders keep the sources and the sink importable."""

from typing import TYPE_CHECKING

import pyspark

__all__ = [
    "DataSource",
    "DataSourceArrowWriter",
    "DataSourceReader",
    "DataSourceStreamArrowWriter",
    "DataSourceStreamReader",
    "InputPartition",
    "ReadAllAvailable",
    "ReadLimit",
    "ReadMaxRows",
    "SupportsTriggerAvailableNow",
    "WriterCommitMessage",
    "require_spark",
]

VERSION = tuple(int(part) for part in pyspark.__version__.split(".")[:2])

if TYPE_CHECKING or VERSION >= (4, 0):
    from pyspark.sql.datasource import (
        DataSource,
        DataSourceArrowWriter,
        DataSourceReader,
        DataSourceStreamReader,
        InputPartition,
        WriterCommitMessage,
    )
else:
    DataSource = DataSourceArrowWriter = InputPartition = WriterCommitMessage = object
    DataSourceReader = DataSourceStreamReader = type("Reader", (), {})

if TYPE_CHECKING or VERSION >= (4, 1):
    from pyspark.sql.datasource import DataSourceStreamArrowWriter
else:
    DataSourceStreamArrowWriter = object

if TYPE_CHECKING or VERSION >= (4, 2):
    from pyspark.sql.streaming.datasource import (
        ReadAllAvailable,
        ReadLimit,
        ReadMaxRows,
        SupportsTriggerAvailableNow,
    )
else:
    ReadAllAvailable = ReadLimit = ReadMaxRows = SupportsTriggerAvailableNow = object


def require_spark(major: int, minor: int, feature: str) -> None:
    if (major, minor) > VERSION:
        raise RuntimeError(f"{feature} needs Spark {major}.{minor} or later; this is {pyspark.__version__}")

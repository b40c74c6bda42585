"""Streaming classes that older PySpark versions lack. Placeholders keep the batch code importable."""

from typing import TYPE_CHECKING

import pyspark

__all__ = [
    "DataSourceStreamArrowWriter",
    "ReadAllAvailable",
    "ReadLimit",
    "ReadMaxRows",
    "SupportsTriggerAvailableNow",
    "require_spark",
]

VERSION = tuple(int(part) for part in pyspark.__version__.split(".")[:2])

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

"""The [dedup] section."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from broker.config.schema import (
    Between,
    Section,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Dedup(Section):
    """What producers send again is acknowledged and not routed again (hook/dedup.py)."""

    enabled: bool = False
    maximum_producers: Annotated[int, Between(1, 1_000_000)] = 10_000  # remembered at one time

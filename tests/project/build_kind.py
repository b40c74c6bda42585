"""Which build is under test."""

from __future__ import annotations

import os

COMPILED = os.environ.get("TESTED_BUILD") == "compiled"

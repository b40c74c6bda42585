"""Scale repetitive tests: a few cases by default, and all of them with --full."""

from collections.abc import Iterable

import pytest
from hypothesis import settings

QUICK_EXAMPLES = 20
FULL_EXAMPLES = 100


def examples(full: int) -> int:
    """Return `max_examples` for a property test that runs *full* examples with --full."""
    return max(1, full * settings().max_examples // FULL_EXAMPLES)


def case(*values: object, quick: bool, id: str | None = None):
    """Return a pytest parameter set that runs only with --full, unless *quick* is true."""
    return pytest.param(*values, id=id, marks=() if quick else pytest.mark.full)


def quick_first(count: int, values: Iterable[object]) -> list:
    """Return *values* as pytest parameters, of which all but the first *count* run only with --full."""
    return [case(value, quick=index < count) for index, value in enumerate(values)]

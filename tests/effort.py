"""Scale property tests: a few seeded examples by default, and all of them with --full."""

from hypothesis import settings

QUICK_EXAMPLES = 20
FULL_EXAMPLES = 100


def examples(full: int) -> int:
    """Return `max_examples` for a property test that runs *full* examples with --full."""
    return max(1, full * settings().max_examples // FULL_EXAMPLES)

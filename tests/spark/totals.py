"""Readings of a total that has every kind of fault. Quarters keep all sums exact."""

MAX_PER_HOUR = 30
EVENTS = ("none", "dip", "spike", "silence", "zeros", "exchange", "stale")


def untidy_total(rng):
    """Yield pairs of a second and a number, which cover at most ten days."""
    second = 0
    level = rng.choice([64.0, 900.0, 50_000.0])
    for event in rng.choices(EVENTS, k=16):
        if event == "silence":
            second += rng.choice([3600, 43_200])
        elif event == "exchange":
            level = rng.choice([3.0, 70_000.0])
        false = {"dip": level * 3 // 4, "spike": level + 65_536, "zeros": 0.0, "stale": level}
        for _ in range(rng.choice([1, 1, 2, 6, 30])):
            second += rng.choice([10, 120, 120, 300])
            level += rng.randrange(4) / 4
            yield second, false.get(event, level)

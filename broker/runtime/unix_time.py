"""The system time, for what is defined in Unix time: the expiry of a token, or a timestamp for people.

It can be set forward or back at any moment, so it measures no age, delay or expiry. Those use `core.clock`,
or `core.store_time` if they are stored. The import contracts list the modules that may import this one.
"""

from __future__ import annotations

from broker.runtime.store_time import StoreTime


def unix_time(store_time: StoreTime) -> float:
    """Return the seconds since 1970, from the `wall` of the broker that *store_time* belongs to."""
    return store_time._wall()

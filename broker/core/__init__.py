"""Protocol-independent broker logic: shared state, routing, access control and rate limits."""

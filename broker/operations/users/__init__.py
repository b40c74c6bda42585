"""List, change, import and remove users and their rules, on one broker or in a cluster."""

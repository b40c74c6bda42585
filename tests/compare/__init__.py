"""`make compare`: the same sites and installations on two versions. See docs/development/compare.md."""

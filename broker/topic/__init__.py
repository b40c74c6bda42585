"""Topic Names and Filters: their rules, their matching and the subscription trie. No module here does I/O."""

"""The policy "auto", which infers the cause of a failure. Its rules are frozen: add no further inference."""

"""The `.rwf` evaluator: runs IR as a generator of the same effects that a Python workflow yields."""

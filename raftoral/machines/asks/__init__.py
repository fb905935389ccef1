"""Steps on other runs: the records of the run that asks, and the waiters of its target."""

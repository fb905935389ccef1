"""A whole cluster in one thread, decided by one seed: `python -m tests.harness.sim`."""

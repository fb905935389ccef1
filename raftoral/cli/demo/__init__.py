"""The demos: start three node processes, kill an owner under load, and verify every run."""

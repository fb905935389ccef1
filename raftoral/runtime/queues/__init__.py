"""Queues: their limits, and the permits of calls and runs."""

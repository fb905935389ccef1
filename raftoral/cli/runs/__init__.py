"""The commands that start, inspect and control runs, and those for schedules and queues."""

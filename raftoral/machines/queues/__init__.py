"""Queues: limits, permits, and the runs that wait for one."""

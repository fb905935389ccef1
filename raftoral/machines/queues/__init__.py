"""Queues: limits, permits, and the runs that wait for one.

Start with `queues`, which has the records. `queue_limits`, `renewals` and `grants` change them.
"""
